"""What the log says about jobs: one record for each failed attempt, and the job's id on the records of its own code.

An attempt that will be repeated is a WARNING, and a final failure an ERROR, both with an exception. The job's process
logs what the function has raised, so that an error tracker gets the real frames and the job's context. The job runner
logs the rest, such as a timeout or a lost process, when it stores the outcome.

`Retry` and cancellations are not logged as failures. Each attempt has its own Sentry scope, with the tags `job_id`,
`job_function`, `job_queue` and `job_attempt`. If Sentry's logging integration is on, its `event_level` decides what is
reported.
"""

import logging
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from traceback import format_exception
from typing import Any, Final, Protocol

from msgspec.structs import replace

from zcluster import errors
from zcluster.base.text.log_records import IndentingFormatter, stderr_handler
from zcluster.jobs.model.records import JOB, JobRecord, QueueKeys
from zcluster.jobs.model.transitions import Lost, Outcome, Raised, Write, is_final
from zcluster.jobs.workflow.journal import LOGGER, Journal
from zcluster.jobs.workflow.run import current
from zcluster.tasks.interrupt import Interrupted
from zcluster.tasks.shipping.payload import RemoteTraceback

FORMAT: Final = "%(asctime)s.%(msecs)03d %(levelname)s %(name)s%(job_label)s: %(message)s"
"""`zcluster logs` sorts by the time."""
NO_JOB: Final = "-"
_NO_SCOPE: Final = nullcontext()


class JobFilter(logging.Filter):
    """Gives each record `job_id`, `job_function`, `job_queue` and `job_attempt`, which are "-" outside a job.

    Add it to a handler whose format uses them. It drops no record, and keeps the values that `extra` has set.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        run = current.get(None)
        if run is None:
            fields = _fields(NO_JOB, NO_JOB, NO_JOB, NO_JOB)
        else:
            fields = _fields(run.id, run.function, run.queue, run.attempt)
        for name, value in fields.items():
            vars(record).setdefault(name, value)
        return True


def _fields(job_id: object, function: object, queue: object, attempt: object) -> dict[str, object]:
    return {"job_id": job_id, "job_function": function, "job_queue": queue, "job_attempt": attempt}


# -- the default handler ----------------------------------------------------------------------------------------------
def use_default_handler() -> None:
    """Print the records from INFO up for which the program has no handler, unless it has one on the root logger."""
    if logging.lastResort is not None and logging.lastResort.formatter is None:  # the program may remove the handler
        logging.lastResort.setFormatter(IndentingFormatter())
    if not logging.root.handlers:
        handler = stderr_handler(FORMAT, "%Y-%m-%dT%H:%M:%S")
        handler.addFilter(_label_if_unhandled)
        level = None
        if logging.root.level == logging.WARNING:  # the default; any other level is the program's choice
            level = logging.INFO
        logging.basicConfig(level=level, handlers=[handler])


def _label_if_unhandled(record: logging.LogRecord) -> bool:
    """Filter for the default handler: drop a record that another handler prints, and label the rest with their job."""
    logger = logging.getLogger(record.name)
    while logger.parent is not None:
        if any(not isinstance(one, logging.NullHandler) and one.level <= record.levelno for one in logger.handlers):
            return False
        logger = logger.parent
    run = current.get(None)
    if run is None or record.name == LOGGER.name:
        record.job_label = ""
    else:
        record.job_label = f" [job {run.id}]"
    return True


# -- failed attempts --------------------------------------------------------------------------------------------------
def report_exception(journal: Journal, error: BaseException, outcome: Outcome, retries: int) -> Outcome:
    """Log the exception that has ended a run, in the job's process. Return the outcome, marked if it was logged."""
    if not isinstance(outcome, Raised) or isinstance(error, Interrupted):
        return outcome
    is_last = is_final(journal.record, outcome, retries)
    try:
        "".join(format_exception(error)).encode()
    except Exception:  # such as for a surrogate in a file's name; a handler would drop the record
        error = stored_exception(outcome.error, outcome.error_type, outcome.traceback)
    has_logged = _log(journal.keys.queue, journal.id, journal.record, is_last, outcome.error, error)
    return replace(outcome, logged=has_logged)


class HasOutcome(Protocol):
    @property
    def outcome(self) -> Outcome | None: ...


def report_writes(keys: QueueKeys, writes: Iterable[Write], runs: Mapping[str, HasOutcome]) -> None:
    """Log the failed attempts that these writes store, except those that the job's process has logged."""
    for write in writes:
        record = write.record
        if record is None or record.state not in ("waiting", "failed") or record.is_undone:
            continue
        job_id = write.key.removeprefix(keys.jobs)
        is_last = record.state == "failed" or _begins_undoing_failure(write)
        run = runs.get(job_id)
        outcome = None if run is None else run.outcome
        if isinstance(outcome, Raised) and outcome.logged:
            continue
        if isinstance(outcome, Raised) and record.undoing is not None and not is_last:
            error = stored_exception(outcome.error, outcome.error_type, outcome.traceback)
            _log(keys.queue, job_id, record, is_last, outcome.error, error)
        elif is_last or isinstance(outcome, Raised):
            traceback = outcome.traceback if isinstance(outcome, Raised) else ""
            error = stored_exception(record.error, record.error_type, traceback)
            _log(keys.queue, job_id, record, is_last, record.error, error)
        elif isinstance(outcome, Lost) and outcome.charged:
            _log(keys.queue, job_id, record, is_last, outcome.reason, None)


def _begins_undoing_failure(write: Write) -> bool:
    undoing = None if write.record is None else write.record.undoing
    if undoing is None or undoing.state != "failed":
        return False
    old = JOB.try_read(write.expected or b"")
    return old is not None and old.undoing is None


def stored_exception(text: str, error_type: str, traceback: str) -> Exception:
    """Make an exception from the stored form of a failure. It has the failure's class if that is one of zcluster's."""
    module, _, name = error_type.rpartition(".")
    kind = None
    if module == errors.__name__:
        kind = getattr(errors, name, None)
    error: Exception = RuntimeError(text)
    if isinstance(kind, type) and issubclass(kind, errors.Error):
        error = kind.__new__(kind)  # its constructor may need more than the text
        error.args = (text.removeprefix(f"{name}: "),)
    if traceback:
        error.__cause__ = RemoteTraceback(traceback.rstrip())
    return error


def _log(queue: str, job_id: str, record: JobRecord, is_last: bool, text: str, error: BaseException | None) -> bool:
    """Log a failed attempt. Return False if a handler or filter has raised an exception, which must harm no job."""
    if is_last:
        level = logging.ERROR
        ending = "has failed"
    else:
        level = logging.WARNING
        ending = "will run again"
    fields = _fields(job_id, record.function, queue, record.attempt)
    LOGGER.disabled = False  # by default, `dictConfig` disables every logger that it does not name
    try:
        LOGGER.log(
            level,
            f"job %r (%s) {ending} after attempt %d: %s",
            job_id,
            record.function,
            record.attempt,
            text,
            exc_info=None if error is None else (type(error), error, error.__traceback__),
            extra=fields,
        )
        if is_last and error is not None:
            _tell_sentry(error, fields)
    except Exception:
        return False
    return True


# -- Sentry, if the program has imported it ---------------------------------------------------------------------------
def error_scope(journal: Journal) -> AbstractContextManager[None]:
    """Give a run a scope of its own, so that no report has the tags or breadcrumbs of an earlier job."""
    sentry = _sentry()
    if sentry is None:
        return _NO_SCOPE
    return _sentry_scope(sentry, journal)


def _sentry() -> Any:
    """Return the module `sentry_sdk` if the program has imported version 2 or later, and else None."""
    sentry = sys.modules.get("sentry_sdk")
    if sentry is None or not hasattr(sentry, "isolation_scope"):
        return None
    return sentry


@contextmanager
def _sentry_scope(sentry: Any, journal: Journal) -> Iterator[None]:
    record = journal.record
    with sentry.isolation_scope() as scope:
        scope.clear_breadcrumbs()
        scope.set_tags(_fields(journal.id, record.function, journal.keys.queue, record.attempt))
        yield


def _tell_sentry(error: BaseException, fields: Mapping[str, object]) -> None:
    """Report a final failure, unless Sentry reads the log. From version 3 on, it does that only on request."""
    sentry = _sentry()
    if sentry is not None and sentry.get_client().get_integration("logging") is None:
        with sentry.new_scope() as scope:
            scope.set_tags(fields)
            sentry.capture_exception(error)
