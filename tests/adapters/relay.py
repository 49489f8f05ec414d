"""A TCP relay on loopback between a client and a server, which can slow or hold back answers and break connections."""

from __future__ import annotations

import math
import socket
import threading
import time
from contextlib import suppress


class Relay:
    """Use it with `with`. While `passing` is clear, answers are held back; `holding` is set once one is.

    Answers pass at `bytes_per_s`, and `answered_bytes` counts them.
    """

    def __init__(self, port: int, bytes_per_s: float = math.inf) -> None:
        self.answered_bytes = 0
        self._bytes_per_s = bytes_per_s
        self.passing, self.holding = threading.Event(), threading.Event()
        self.passing.set()
        self._target = ("127.0.0.1", port)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._sockets: list[socket.socket] = []
        self._copiers: list[threading.Thread] = []
        self._acceptor = threading.Thread(target=self._accept)
        self._acceptor.start()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                self._sockets.append(near := self._listener.accept()[0])
                try:
                    self._sockets.append(far := socket.create_connection(self._target))
                except ConnectionError:  # the server is down, and may come back
                    near.close()
                    continue
                for arguments in ((near, far, False), (far, near, True)):
                    self._copiers.append(threading.Thread(target=self._copy, args=arguments))
                    self._copiers[-1].start()

    def _copy(self, source: socket.socket, sink: socket.socket, is_answer: bool) -> None:
        with suppress(OSError):
            while data := source.recv(1 << 16):
                if is_answer and not self.passing.is_set():
                    self.holding.set()
                    self.passing.wait()
                if is_answer:
                    self.answered_bytes += len(data)
                    time.sleep(len(data) / self._bytes_per_s)
                sink.sendall(data)

    def break_connections(self) -> None:
        """The answers that were held back are lost; new connections work."""
        for end in list(self._sockets):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
        self.passing.set()

    def switch_to(self, port: int) -> None:
        """Put another server in the place of the present one."""
        self._target = ("127.0.0.1", port)
        self.break_connections()

    def __enter__(self) -> Relay:
        return self

    def __exit__(self, *_: object) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._acceptor.join()
        self.break_connections()
        for thread in self._copiers:
            thread.join()
        for end in (self._listener, *self._sockets):
            end.close()
