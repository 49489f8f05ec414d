"""Importable actor classes for the tests of hosting."""

from __future__ import annotations

import atexit
import ctypes
import os
import signal
import subprocess
import threading
from pathlib import Path

import zcluster


class Box:
    def __init__(self, value: object = None) -> None:
        self.value = value

    def get(self) -> object:
        return self.value

    def put(self, value: object) -> None:
        self.value = value

    def pid(self) -> int:
        return os.getpid()

    def exit(self, code: int) -> None:
        os._exit(code)

    def crash(self) -> None:
        import faulthandler
        import resource

        faulthandler.disable()
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        ctypes.string_at(0)

    def start_child(self) -> int:
        self.child = subprocess.Popen(["sleep", "600"])
        return self.child.pid


class Fragile:
    """Notes each construction in a file, and then fails in the given way."""

    def __init__(self, notes: Path, how: str) -> None:
        with notes.open("a") as file:
            file.write("constructed\n")
        if how == "raise":
            raise KeyError("no such model")
        os._exit(0)

    def get(self) -> None: ...


class Tidy(Box):
    """Leaves a trace of each kind of clean-up in `directory`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.cycle = self
        self.unflushed = (directory / "buffered").open("w")
        self.unflushed.write("flushed")
        atexit.register((directory / "atexit").touch)

    def __del__(self) -> None:
        (self.directory / "del").touch()


class Stubborn(Box):
    def hang(self, begun: Path) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        atexit.register(threading.Event().wait)
        begun.touch()
        threading.Event().wait()


class Parent(Box):
    def __init__(self) -> None:
        self.client = zcluster.connect()
        self.value = self.client.actor(Box, "child")

    def power(self, exponent: int) -> int:
        return self.client.submit(pow, 2, exponent).result()


class Ledger(Box):
    """Appends each call to a file, which outlives the process."""

    def __init__(self, path: Path) -> None:
        self.file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)

    def note(self, number: int) -> int:
        os.write(self.file, b"%d\n" % number)
        threading.Event().wait(0.001)  # so that kills hit calls that have had their effect
        return number


def make_box(value: object) -> object:
    with zcluster.connect() as client:
        return client.actor(Box, value)
