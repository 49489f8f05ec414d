"""The values that `Job.send` leaves for `Run.receive`: one queue for each job and name.

    message/NAME              the first value, until it is received
    first-sent/NAME           when that was sent, as decimal text
    later-message/NAME<tab>N  each further value. N begins with the store's revision, so keys sort in sending order
    message-id/NAME<tab>ID    exists once a value has been sent with this id
    repeated/NAME             exists once the workflow has found no value in a second or later `receive`, or has
                              called one with `keep`. From then on, each value is a later one
    refused/NAME              exists once a value has come too late
    step/NAME                 the result of the first `receive`; that of the Nth is in step/NAME<tab>N

These are data keys of the job. The first value and its step have no number, as in the stored jobs of releases that
had only one. A name cannot contain a tab. After a restart of the job, each value is a later one.

Each send also sets the job's signal for that name, which wakes it. A workflow deletes the signal before it waits again.
"""

import re
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Final

from zcluster.client.steps import Steps, current_revision
from zcluster.errors import Error
from zcluster.jobs.calls.overview import read
from zcluster.jobs.calls.quota import transact
from zcluster.jobs.model import records
from zcluster.jobs.model.records import DataKeys, QueueKeys
from zcluster.jobs.model.request import CLOCK
from zcluster.jobs.model.transitions import Write

_BEFORE_REVISION: Final = re.compile(r"zcluster/job-data/[^/]+/[^/]+/later-message/[^\t]*\t")


def step_name(name: str, number: int) -> str:
    """Return the name of the step that stores the result of a `receive`. `number` counts its calls from 1."""
    if number == 1:
        return name
    return f"{name}\t{number}"


def shown_step(step: str) -> str:
    """Return the name of any step as reports show it."""
    return step.replace("\t", " #")


def unreceived(data: DataKeys, values: Mapping[str, bytes]) -> dict[str, list[bytes]]:
    """Return the values that wait among a job's data keys, by name and in the order of sending."""
    queues: dict[str, list[bytes]] = {}
    for prefix in (data.messages, data.later_messages):
        for key in sorted(key for key in values if key.startswith(prefix)):
            name = key.removeprefix(prefix).partition("\t")[0]
            queues.setdefault(name, []).append(values[key])
    return queues


def sent_at(key: str) -> int:
    """Return the time in the key of a later message."""
    return int(key[-24:-8], 16)


def key_in_new_store(key: str) -> str:
    """Rename the key of a later message for a store whose revisions start again. Return any other key as it is."""
    found = _BEFORE_REVISION.match(key)
    if found is None:
        return key
    return f"{found[0]}{0:016x}{key[found.end() :]}"


# -- sending ----------------------------------------------------------------------------------------------------------
def was_sent(data: DataKeys, name: str, message_id: str) -> Steps[bool]:
    """Return whether a value with this name and id has been stored."""
    return (yield from read(_id_key(data, name, message_id))) is not None


def _id_key(data: DataKeys, name: str, message_id: str) -> str:
    return f"{data.message_ids}{name}\t{message_id}"


def send(keys: QueueKeys, data: DataKeys, name: str, message: bytes, message_id: str | None) -> Steps[bool]:
    """Add a value to a job's queue for this name. The job's record is the fence of its run, and stays as it is.

    Args:
        message_id: nothing is added if a value of this name has had the same id.

    Returns:
        False if the workflow's only `receive` of this name has timed out.
    """
    signal = keys.signal(data.ref, records.sent_signal(name))
    id_writes = []
    if message_id is not None:
        id_writes.append(Write(_id_key(data, name, message_id), None, b""))

    reasons_for_later = (data.steps + name, data.repeated + name, data.history)
    is_first = [Write(key, None, None, is_check=True) for key in reasons_for_later]
    time_of_first = (data.first_sent + name, b"%d" % CLOCK.read())
    first = Write(data.messages + name, None, message, others=((signal, b""), time_of_first))
    if (yield partial(transact, [*is_first, first, *id_writes])):
        return True
    # The signal is read first, because a workflow writes `repeated` when it deletes the signal.
    for key in (signal, data.repeated + name, data.history):
        if (yield from read(key)) is not None:
            break
    else:
        with suppress(Error):  # the mark only serves a warning
            yield partial(transact, [Write(data.refused + name, None, b"")])
        return False
    revision = yield from current_revision()
    key = f"{data.later_messages}{name}\t{revision:016x}{CLOCK.read():016x}{CLOCK.process}"
    yield partial(transact, [Write(key, None, message, others=((signal, b""),)), *id_writes])
    return True  # the key is new, so only the id can have failed the transaction
