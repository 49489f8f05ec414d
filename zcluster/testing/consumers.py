"""Waiting for the consumers that a test runs, and finding the records on which they have failed."""

import time
from collections.abc import Iterable, Iterator
from typing import Final

from zcluster.api import Client
from zcluster.apps.application import Application
from zcluster.apps.consumer_part import ConsumerPart
from zcluster.base.text.escaping import escape_lines
from zcluster.host.platform.clock import monotonic
from zcluster.streams.groups.info import GroupInfo

POLL_S: Final = 0.02


class ConsumersUnderTest:
    """The consumers of some applications, for one wait of at most `timeout` seconds."""

    def __init__(self, client: Client, applications: Iterable[Application], timeout: float) -> None:
        self._client = client
        self._parts = [part for one in applications for part in one.parts if isinstance(part, ConsumerPart)]
        self._timeout = timeout
        self._deadline = monotonic() + timeout

    def wait_idle(self) -> list[int]:
        """Wait until each consumer has committed all records that are not blocked. Return the ends of their streams."""
        __tracebackhide__ = True
        return [self._wait_idle(part) for part in self._parts]

    def _wait_idle(self, part: ConsumerPart) -> int:
        """Wait until a consumer has no lag, or lags only in blocked partitions. Return the end of its stream."""
        __tracebackhide__ = True
        while True:
            end, group = self._client.stream(part.consumer.stream).info().end, self._group(part)
            has_letters = part.consumer.options.dead_letters is not None
            blocked = {record.partition for record in group.blocked if not (has_letters and record.attempts)}
            behind = {partition.number for partition in group.partitions if partition.offset < end}
            if monotonic() > self._deadline:
                report = part.report()
                text = f"the consumer {report.name} has not caught up after {self._timeout:g} s; its lag is {group.lag}"
                raise AssertionError(escape_lines(f"{text}\n{report.problem or report.last_error}".rstrip()))
            if not group.lag or (blocked and behind <= blocked):
                return end
            time.sleep(POLL_S)

    def failures(self) -> Iterator[str]:
        """Describe the records that have used up their attempts."""
        for part in self._parts:
            report, letters = part.report(), part.consumer.options.dead_letters
            for record in self._group(part).blocked:
                yield f"the consumer {report.name} is blocked by the record at offset {record.offset}: {record.error}"
            if letters is not None and report.failures and self._client.stream(letters).info().end:
                yield f"the consumer {report.name} has dead letters in {letters}; its last error: {report.last_error}"

    def _group(self, part: ConsumerPart) -> GroupInfo:
        return self._client.stream(part.consumer.stream).group(part.consumer.group).info()
