"""Makes a process look as it would without Linux. `bin/test --portable` puts this directory on PYTHONPATH.

Linux's names are removed from Python's modules, its system calls are denied by a seccomp filter that all descendants
inherit, and zcluster's own code finds no /proc, no /dev/shm and no abstract sockets. ZCLUSTER_PLATFORM is not set, so
each process must choose portable mode by itself.

What stays: epoll and eventfd as system calls, which ZeroMQ needs; /proc for psutil and for the tests; the boot id.
"""

import errno
import fcntl
import os
import resource
import select
import signal
import sys
import time

import _signal  # isort: skip
import _socket  # isort: skip

NAMES = {
    os: "pidfd_open P_PIDFD eventfd eventfd_read eventfd_write EFD_CLOEXEC EFD_NONBLOCK memfd_create MFD_CLOEXEC "
    "O_TMPFILE O_PATH pipe2 posix_fallocate posix_fadvise fdatasync waitid sched_getaffinity sched_setaffinity splice "
    "copy_file_range",
    select: "epoll EPOLLIN EPOLLOUT EPOLLERR EPOLLHUP POLLRDHUP",
    signal: "pidfd_send_signal sigwaitinfo sigtimedwait SIGRTMIN SIGRTMAX",
    _signal: "pidfd_send_signal sigwaitinfo sigtimedwait",
    _socket: "SOCK_SEQPACKET SOCK_CLOEXEC SOCK_NONBLOCK SO_PEERCRED MSG_NOSIGNAL MSG_CMSG_CLOEXEC",
    fcntl: "F_OFD_SETLK F_OFD_SETLKW F_OFD_GETLK F_SETPIPE_SZ F_GETPIPE_SZ F_SETLEASE F_SETSIG",
    time: "CLOCK_BOOTTIME",
    resource: "prlimit",
}
HIDDEN = ("/proc/", "/sys/", "/dev/shm/")
BOOT_ID = "/proc/sys/kernel/random/boot_id"
PACKAGE = os.path.join(os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__)))), "zcluster", "")
STANDARD_LIBRARY = (os.path.dirname(os.__file__), "<frozen")


def is_called_by_zcluster():
    frame = sys._getframe(2)
    while frame and (name := frame.f_code.co_filename).startswith(STANDARD_LIBRARY) and "-packages" not in name:
        frame = frame.f_back
    return frame is not None and frame.f_code.co_filename.startswith(PACKAGE)


def is_hidden(path):
    return isinstance(path, str | os.PathLike) and f"{path}/".startswith(HIDDEN) and str(path) != BOOT_ID


def audit(event, arguments):
    if event in ("open", "os.listdir", "os.scandir", "os.mkdir"):
        if is_hidden(arguments[0]) and is_called_by_zcluster():
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(arguments[0]))
    elif event in ("socket.bind", "socket.connect") and str(arguments[1]).startswith("\0") and is_called_by_zcluster():
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))


def deny_calls():
    """Install the filter, on x86-64 and 64-bit Arm."""
    import ctypes
    import struct

    arm = os.uname().machine == "aarch64"
    pidfd_send_signal, pidfd_open = 424, 434
    memfd_create, userfaultfd, waitid = (279, 282, 95) if arm else (319, 323, 247)
    prctl, socket, socketpair, control = (167, 198, 199, 25) if arm else (157, 41, 53, 72)
    load, mask, jump_if_equal, finish = 0x20, 0x54, 0x15, 0x06
    deny, allow = (finish, 0, 0, 0x50000 | errno.ENOSYS), (finish, 0, 0, 0x7FFF0000)
    program = []
    for call in (pidfd_send_signal, pidfd_open, memfd_create, userfaultfd, waitid):
        program += [(load, 0, 0, 0), (jump_if_equal, 0, 1, call), deny]
    with_argument = [(prctl, 0, 0xFFFF, option) for option in (1, 36)]  # parent-death signal, subreaper
    with_argument += [(call, 1, 0xF, 5) for call in (socket, socketpair)]  # SOCK_SEQPACKET
    with_argument += [(control, 1, 0xFFFF, command) for command in (36, 37, 38, 1024)]  # OFD locks, leases
    for call, position, bits, value in with_argument:
        program += [(load, 0, 0, 0), (jump_if_equal, 0, 4, call), (load, 0, 0, 16 + 8 * position)]
        program += [(mask, 0, 0, bits), (jump_if_equal, 0, 1, value), deny]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in [*program, allow]))
    library, word = ctypes.CDLL(None, use_errno=True), ctypes.c_long
    no_new_privileges, seccomp, mode_filter = 38, 22, 2
    described = struct.pack("HP", len(program) + 1, ctypes.addressof(code))
    library.prctl(no_new_privileges, word(1), word(0), word(0), word(0))
    if library.prctl(seccomp, word(mode_filter), described, word(0), word(0)):
        raise SystemExit(f"cannot install a seccomp filter: {os.strerror(ctypes.get_errno())}")


if sys.platform == "linux":
    if "ZCLUSTER_TEST_CALLS_DENIED" not in os.environ:
        deny_calls()
        os.environ["ZCLUSTER_TEST_CALLS_DENIED"] = "1"
    for module, names in NAMES.items():
        for name in names.split():
            vars(module).pop(name, None)
    os.process_cpu_count = os.cpu_count  # as `os` defines it where `sched_getaffinity` is missing
    sys.addaudithook(audit)
