"""One short use of each facility, for `zcluster doctor`. A trial returns whether it worked, or raises OSError."""

import os
import select
import signal
import tempfile
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from typing import Final

from zcluster.host import platform
from zcluster.host.platform import Life, peers

WAIT_S: Final = 10.0


def _kill(pid: int) -> None:
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)


def _try_exits() -> bool:
    pid = platform.spawn_session(["/bin/sh", "-c", "kill -STOP $$"], {}, [])
    with ExitStack() as cleanup:
        cleanup.callback(os.waitpid, pid, 0)
        cleanup.callback(os.kill, pid, signal.SIGKILL)
        process = platform.open_process(pid)
        cleanup.callback(os.close, process)
        was_alive = platform.life(pid) is Life.ALIVE and not platform.has_exited(process)
        os.kill(pid, signal.SIGKILL)
        return was_alive and platform.readable(process, WAIT_S) and platform.life(pid) is Life.DEAD


def _try_polling() -> bool:
    with closing(platform.open_poller()) as poller, closing(platform.Wakeup()) as wakeup:
        poller.register(wakeup.fd, select.POLLIN)
        wakeup.set()
        return poller.poll(WAIT_S) == [(wakeup.fd, select.POLLIN)]


def _try_messages() -> bool:
    address, messages = peers.new_address("trial"), [b"short", os.urandom(64 << 10)]
    with peers.listen(address) as listener, peers.connect(address) as sender:
        if (receiver := peers.accept(listener)) is None:
            return False
        with receiver:
            for message in messages:
                sender.send(message)
            return [receiver.recv(1 << 20) for _ in messages] == messages


def _try_memory_files() -> bool:
    with open(platform.memory_file("zcluster-trial"), "r+b", buffering=0) as file:
        platform.reserve(file.fileno(), 4096)
        return file.read() == bytes(4096)


def _try_locks() -> bool:
    with tempfile.TemporaryDirectory() as directory, closing(platform.Marks(directory)) as observer:
        with closing(platform.Marks(directory)) as holder:
            holder.set(1)
            was_set = observer.is_set(1)
        return was_set and not observer.is_set(1)


TRIALS: Final[dict[str, Callable[[], bool]]] = {
    "process exits": _try_exits,
    "polling": _try_polling,
    "messages": _try_messages,
    "memory files": _try_memory_files,
    "locks": _try_locks,
}
