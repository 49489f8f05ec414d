"""The identity of a process, from Linux's /proc. Portable mode reads it while pyfakefs hides /proc from psutil."""

from zcluster.host.guest.unfaked import open, os
from zcluster.host.platform.common import Stat


def read_stat(pid: int) -> Stat | None:
    try:
        with open(f"/proc/{pid}/status", "rb") as file:
            if b"\nTgid:\t%d\n" % pid not in file.read():
                return None  # a thread's id has an entry too
        with open(f"/proc/{pid}/stat", "rb") as file:
            fields = file.read().rsplit(b")", 1)[1].split()
    except FileNotFoundError, ProcessLookupError, IndexError:
        return None
    return Stat(fields[0] in (b"Z", b"X", b"x"), fields[0] == b"T", int(fields[3]), int(fields[19]), int(fields[1]))


def _read_words(pid: int, name: str) -> list[bytes]:
    try:
        with open(f"/proc/{pid}/{name}", "rb") as file:
            content = file.read()
    except OSError:
        return []
    return content.removesuffix(b"\0").split(b"\0") if content else []


def command_line(pid: int) -> list[str]:
    return [os.fsdecode(word) for word in _read_words(pid, "cmdline")]


def environment_of(pid: int, prefix: str = "") -> dict[str, str]:
    start = prefix.encode()
    pairs = (os.fsdecode(word).partition("=") for word in _read_words(pid, "environ") if word.startswith(start))
    return {name: value for name, _, value in pairs if name}


def working_directory(pid: int) -> str:
    return f"/proc/{pid}/cwd"
