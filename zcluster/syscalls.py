"""System calls that Linux has, but not every Python: conda's is built for older kernels, and leaves them out.

Each takes Python's own function where there is one. All raise OSError; descriptors are not inherited by programs.
"""

from __future__ import annotations

import errno
import os
import signal
import sys
from collections.abc import Mapping, Sequence
from typing import Any, Final

# The same numbers on all processors but Alpha and MIPS. The C library has functions for them only since glibc 2.36.
_PIDFD_SEND_SIGNAL: Final = 424
_PIDFD_OPEN: Final = 434
_MFD_CLOEXEC: Final = 1
_SPAWN_FLAGS: Final = 0x04 | 0x08 | 0x80  # POSIX_SPAWN_SETSIGDEF, _SETSIGMASK, _SETSID
_OPAQUE_WORDS: Final = 128
"""Room for any structure of posix_spawn(3); the largest has 336 bytes."""

FileActions = Sequence[tuple[Any, ...]]
"""As `os.posix_spawn` takes them."""


def pidfd_open(pid: int) -> int:
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    return _call("syscall", _PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    if hasattr(signal, "pidfd_send_signal"):
        signal.pidfd_send_signal(pidfd, number)
    else:
        _call("syscall", _PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)


def memfd_create(name: str) -> int:
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name, _MFD_CLOEXEC)
    return _call("memfd_create", os.fsencode(name), _MFD_CLOEXEC)


def spawn_session(command: list[str], environment: Mapping[str, str], actions: FileActions) -> int:
    """Start a program in a session of its own, no signal blocked or ignored. Returns: its pid."""
    signals = signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}
    try:
        return os.posix_spawn(
            command[0], command, environment, file_actions=actions, setsid=True, setsigmask=[], setsigdef=signals
        )
    except NotImplementedError:
        return _spawn_session(command, environment, actions)


def _spawn_session(command: list[str], environment: Mapping[str, str], actions: FileActions) -> int:
    import ctypes

    def check(code: int) -> None:
        if code:
            raise OSError(code, os.strerror(code), command[0])

    def vector(words: list[str]) -> Any:
        return (ctypes.c_char_p * (len(words) + 1))(*map(os.fsencode, words))

    library = ctypes.CDLL(None)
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


def _call(function: str, *arguments: int | bytes) -> int:
    import ctypes  # slow to import

    if not sys.platform.startswith("linux"):  # the numbers mean something else there
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    words = [ctypes.c_long(each) if isinstance(each, int) else each for each in arguments]
    result: int = ctypes.CDLL(None, use_errno=True)[function](*words)
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result
