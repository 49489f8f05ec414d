"""Name the descriptors of an import that forks cannot share: they would read each other's answers, for example.

A descriptor that cannot be examined counts as one of these.
"""

import errno
import fcntl
import os
import socket
import stat
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from zcluster.host import platform

LISTENER: Final = "a listening socket"
SOCKET_PAIR: Final = "an event loop or a socket pair"


def open_descriptors() -> dict[int, os.stat_result]:
    """Return the status of each descriptor of this process."""
    found = {}
    for name in os.listdir(platform.DESCRIPTORS):
        try:
            found[int(name)] = os.fstat(int(name))
        except OSError:  # the listing's own descriptor, or one that another thread has closed
            continue
    return found


def describe_new(earlier: dict[int, os.stat_result], socket_directory: str) -> list[str]:
    """Describe the descriptors that have been opened since an earlier moment, and that forks cannot share.

    Args:
        earlier: the `open_descriptors` of that moment.
        socket_directory: the cluster's. A client of zcluster connects again after a fork.

    Returns:
        Phrases such as "a connection to 127.0.0.1:5432", and LISTENER for each listening socket.
    """
    current = open_descriptors()
    ports = _listening_ports(one for one, status in current.items() if stat.S_ISSOCK(status.st_mode))
    descriptions = []
    for descriptor, status in current.items():
        if descriptor in earlier and os.path.samestat(earlier[descriptor], status):
            continue
        try:
            descriptions.append(_describe(descriptor, status, current, socket_directory, ports))
        except OSError as error:
            if error.errno != errno.EBADF:  # otherwise another thread has closed it
                descriptions.append(f"a descriptor that cannot be examined ({error.strerror})")
    return [description for description in descriptions if description]


def _describe(
    descriptor: int, status: os.stat_result, others: Collection[int], socket_directory: str, ports: Collection[int]
) -> str:
    """Describe a descriptor that forks cannot share. Return "" for one that they can.

    Raises:
        OSError: The descriptor cannot be examined, or has been closed.
    """
    if stat.S_ISSOCK(status.st_mode):
        return _describe_socket(descriptor, socket_directory, ports)
    if not (stat.S_ISREG(status.st_mode) or stat.S_ISFIFO(status.st_mode)) or _is_write_only(descriptor):
        return ""
    if stat.S_ISREG(status.st_mode):
        path = os.path.realpath(platform.open_file(os.getpid(), descriptor) or os.devnull)
        metrics = os.environ.get("PROMETHEUS_MULTIPROC_DIR")  # after a fork, prometheus_client opens new files there
        return "" if metrics and os.path.dirname(path) == os.path.realpath(metrics) else f"the file {path}"
    if _has_own_writer(status, others):  # a `multiprocessing.Queue` is meant to be shared, for example
        return ""
    return "a pipe from another process"


def _is_write_only(descriptor: int) -> bool:
    return fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_WRONLY


def _has_own_writer(pipe: os.stat_result, descriptors: Collection[int]) -> bool:
    """Whether one of this process's descriptors is the write end of the pipe."""
    for descriptor in descriptors:
        try:
            if os.path.samestat(os.fstat(descriptor), pipe) and _is_write_only(descriptor):
                return True
        except OSError:  # another thread has closed it
            continue
    return False


@contextmanager
def _as_socket(descriptor: int) -> Iterator[socket.socket]:
    # With a default timeout, a new socket object would make the descriptor non-blocking.
    is_blocking = os.get_blocking(descriptor)
    wrapper = socket.socket(fileno=descriptor)
    try:
        yield wrapper
    finally:
        os.set_blocking(wrapper.detach(), is_blocking)


def _describe_socket(descriptor: int, socket_directory: str, ports: Collection[int]) -> str:
    """Describe a stream socket that forks cannot share. Return "" for other types, and for the cluster's sockets.

    Args:
        ports: those on which this process listens. A connection to one, such as a scrape of metrics, is its server's.
    """
    with _as_socket(descriptor) as wrapper:
        if wrapper.type != socket.SOCK_STREAM:
            return ""
        try:
            peer = wrapper.getpeername()
        except OSError as error:
            if error.errno == errno.ENOTCONN and _is_listening(wrapper):
                return LISTENER
            return "" if _port_of(wrapper) in ports else "a socket that is not connected"
        if _port_of(wrapper) in ports:
            return ""
    if isinstance(peer, tuple):
        return f"a connection to {peer[0]}:{peer[1]}"
    if not peer:
        return SOCKET_PAIR
    if os.fsdecode(peer).startswith(socket_directory):
        return ""
    return f"a connection to {os.fsdecode(peer)}"


def _port_of(wrapper: socket.socket) -> int:
    address = wrapper.getsockname()
    return address[1] if isinstance(address, tuple) else 0


def _listening_ports(sockets: Iterable[int]) -> set[int]:
    ports = set()
    for descriptor in sockets:
        with suppress(OSError), _as_socket(descriptor) as wrapper:
            if wrapper.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                ports.add(_port_of(wrapper))
    return ports - {0}


def _is_listening(unconnected: socket.socket) -> bool:
    """macOS refuses SO_ACCEPTCONN. There a socket without a peer counts as listening if it has a port or a path."""
    try:
        return bool(unconnected.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))
    except OSError:
        address = unconnected.getsockname()
    if isinstance(address, tuple):
        return bool(address[1])
    return bool(address)
