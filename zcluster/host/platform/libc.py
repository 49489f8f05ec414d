"""Calls into the C library, for functions that this build of Python lacks. All raise OSError."""

import ctypes
import errno
import sys
from collections.abc import Mapping, Sequence
from typing import Any, Final

from zcluster.host.guest.unfaked import open, os

_SPAWN_FLAGS: Final = 0x04 | 0x08 | (0x400 if sys.platform == "darwin" else 0x80)  # SETSIGDEF, SETSIGMASK, SETSID
_OPAQUE_WORDS: Final = 128
"""Room for any structure of posix_spawn(3); the largest has 336 bytes."""
_PR_SET_MM: Final = 35
_PR_SET_MM_MAP: Final = 14
_STAT_FIELDS: Final = {
    "start_code": 26,
    "end_code": 27,
    "start_stack": 28,
    "start_data": 45,
    "end_data": 46,
    "start_brk": 47,
    "arg_start": 48,
    "arg_end": 49,
}
"""The numbers that proc_pid_stat(5) gives to these addresses."""

_library: Final = ctypes.CDLL(None, use_errno=True)
_shown_environments: Final[list[object]] = []  # the kernel reads these buffers for as long as the process lives


class _MemoryMap(ctypes.Structure):
    """Linux's `struct prctl_mm_map`."""

    _fields_ = (
        *((name, ctypes.c_uint64) for name in ("start_code", "end_code", "start_data", "end_data", "start_brk", "brk")),
        *((name, ctypes.c_uint64) for name in ("start_stack", "arg_start", "arg_end", "env_start", "env_end")),
        ("auxv", ctypes.c_void_p),
        ("auxv_size", ctypes.c_uint32),
        ("exe_fd", ctypes.c_int32),
    )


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


def relabel(words: bytes, variables: bytes) -> None:
    """Make Linux show another command line and environment for this process. Each of their strings ends with a zero.

    PR_SET_MM_MAP needs no privilege, but a kernel with CONFIG_CHECKPOINT_RESTORE. It sets all addresses at once.

    The words overwrite the original ones, and zeros keep up their count. `setproctitle` finds them by counting
    backwards from the original environment, so it still works in a task.
    """
    with open("/proc/self/stat", "rb") as file:
        fields = file.read().rpartition(b")")[2].split()  # from the third field on
    layout = _MemoryMap(exe_fd=-1, **{name: int(fields[number - 3]) for name, number in _STAT_FIELDS.items()})
    room_bytes = layout.arg_end - layout.arg_start
    if len(words) > room_bytes:
        raise OSError(errno.E2BIG, os.strerror(errno.E2BIG))
    original = ctypes.string_at(layout.arg_start, room_bytes)
    if original.partition(b"\0")[0] != words.partition(b"\0")[0]:  # under an emulator, the addresses are the emulator's
        raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
    environment = ctypes.create_string_buffer(variables)
    _shown_environments.append(environment)
    layout.arg_end = layout.arg_start + len(words)
    layout.env_start = ctypes.addressof(environment)
    layout.env_end = layout.env_start + len(variables)
    _library.sbrk.restype = ctypes.c_void_p
    while layout.brk != _library.sbrk(ctypes.c_long(0)):  # again if an allocation has moved the heap's end meanwhile
        layout.brk = _library.sbrk(ctypes.c_long(0))
        call("prctl", _PR_SET_MM, _PR_SET_MM_MAP, ctypes.byref(layout), ctypes.sizeof(layout), 0)
    missing_words = original.count(0) - words.count(0)
    filler = (b"\0" * missing_words).rjust(room_bytes - len(words))
    ctypes.memmove(layout.arg_start, words + filler, room_bytes)


def read_sysctl(name: str) -> str:
    """Read a text from the kernel of macOS."""
    text = ctypes.create_string_buffer(256)
    call("sysctlbyname", name.encode(), text, ctypes.byref(ctypes.c_size_t(len(text))), None, 0)
    return text.value.decode()
