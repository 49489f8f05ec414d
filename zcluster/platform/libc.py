"""Calls into the C library, for functions that this build of Python lacks. All raise OSError."""

from __future__ import annotations

import ctypes
import errno
import os
import sys
from collections.abc import Mapping, Sequence
from typing import Any, Final

_SPAWN_FLAGS: Final = 0x04 | 0x08 | (0x400 if sys.platform == "darwin" else 0x80)  # SETSIGDEF, SETSIGMASK, SETSID
_OPAQUE_WORDS: Final = 128
"""Room for any structure of posix_spawn(3); the largest has 336 bytes."""

_library: Final = ctypes.CDLL(None, use_errno=True)


def spawn_session(command: list[str], environment: Mapping[str, str], actions: Sequence[tuple[Any, ...]]) -> int:
    """Start a program in a new session with default signals, through posix_spawn(3), and return its pid."""

    def check(code: int) -> None:
        if code:
            raise OSError(code, os.strerror(code), command[0])

    def vector(words: list[str]) -> Any:
        return (ctypes.c_char_p * (len(words) + 1))(*map(os.fsencode, words))

    library = _library
    add = {
        os.POSIX_SPAWN_OPEN: library.posix_spawn_file_actions_addopen,
        os.POSIX_SPAWN_CLOSE: library.posix_spawn_file_actions_addclose,
        os.POSIX_SPAWN_DUP2: library.posix_spawn_file_actions_adddup2,
    }
    files, attributes, signals = ((ctypes.c_uint64 * _OPAQUE_WORDS)() for _ in range(3))
    library.posix_spawn_file_actions_init(files)
    library.posix_spawnattr_init(attributes)
    try:
        for kind, *arguments in actions:
            check(add[kind](files, *(os.fsencode(each) if isinstance(each, str) else each for each in arguments)))
        check(library.posix_spawnattr_setflags(attributes, _SPAWN_FLAGS))
        library.posix_spawnattr_setsigmask(attributes, signals)  # still empty
        library.sigfillset(signals)
        library.posix_spawnattr_setsigdefault(attributes, signals)
        pid, words = ctypes.c_int(), vector(command)
        variables = vector([f"{name}={value}" for name, value in environment.items()])
        check(library.posix_spawn(ctypes.byref(pid), words[0], files, attributes, words, variables))
        return pid.value
    finally:
        library.posix_spawn_file_actions_destroy(files)
        library.posix_spawnattr_destroy(attributes)


def call(function: str, *arguments: Any) -> int:
    """Call a function that returns a negative number on failure."""
    if not hasattr(_library, function):
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    words = [ctypes.c_long(each) if isinstance(each, int) else each for each in arguments]
    result: int = getattr(_library, function)(*words)
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result


def soft_limit_of(pid: int, kind: int) -> int:
    limits = (ctypes.c_long * 2)()
    call("prlimit", pid, kind, None, limits)
    return int(limits[0])


def read_sysctl(name: str) -> str:
    """Read a text from the kernel of macOS."""
    text = ctypes.create_string_buffer(256)
    call("sysctlbyname", name.encode(), text, ctypes.byref(ctypes.c_size_t(len(text))), None, 0)
    return text.value.decode()
