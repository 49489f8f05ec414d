"""The notices about a consumer's habits, whose causes in a deployed one `attempt` explains."""

from typing import Final

SINGLE_RECORDS: Final = (
    "gets one record at a time until the next deploy, because its function uses more than one transaction for a batch, "
    "or one while it iterates over the batch. Put all writes into one batch.transaction(), or set batch_size=1"
)
NOT_COMMITTED: Final = (
    "{group}: a batch was not committed before the next was requested, so its records come again and have "
    "used up an attempt. A commit covers only its own batch. If you meant to write in bulk, pass linger=SECONDS and a "
    "larger batch_size to stream.group(), and commit each batch"
)
NOTHING_COMMITTED: Final = (
    "the function has committed with `through` before, so its return commits nothing. To commit the whole batch, call "
    "batch.commit()"
)
NOT_REACHED: Final = (
    "{group}: the commit covers the whole batch, although the loop over it has not reached {left} of its {records} "
    "records. They do not come again. To keep them, call batch.commit(through=record) with the last one that you have "
    "handled, or raise an exception if you have handled none. To skip them, pass through=batch[-1]"
)
