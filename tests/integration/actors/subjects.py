"""The actors that the tests of calls use. They are in a module of their own, so that their processes start quickly."""

from __future__ import annotations

import asyncio
import inspect
from pathlib import Path

from tests.polling import until


def wait_for_file(path: Path) -> None:
    until(path.exists)


class Subject:
    def __init__(self, gate: Path | None = None) -> None:
        self.notes: list[object] = []
        if gate is not None:
            wait_for_file(gate)

    def echo(self, value):
        return value

    def run(self, function, *args):
        return function(*args)

    def note(self, value) -> None:
        self.notes.append(value)

    def take_notes(self) -> list[object]:
        notes, self.notes = self.notes, []
        return notes

    def append_line(self, path: str, value) -> None:
        with open(path, "a") as file:
            file.write(f"{value}\n")


class AsyncSubject:
    def __init__(self) -> None:
        self.released = asyncio.get_running_loop().create_future()
        self.waiting: list[object] = []

    async def wait_for_release(self, value):
        self.waiting.append(value)
        await self.released
        return value

    def release(self) -> list[object]:
        self.released.set_result(None)
        waiting = self.waiting
        self.__init__()
        return waiting

    async def run_async(self, function, *args):
        result = function(*args)
        return await result if inspect.isawaitable(result) else result


class CallsInConstructor:
    def __init__(self, other) -> None:
        self.error = other.echo(1).exception()

    def outcome(self) -> None:
        raise self.error
