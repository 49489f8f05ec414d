"""An echo server for the tests of the client's channel."""

from __future__ import annotations

import threading

import zmq

TIMEOUT_S = 20.0


class Echo:
    """A ROUTER that sends everything back, or holds it while `hold` is set; empty (probe) messages are answered."""

    def __init__(self, endpoint: str) -> None:
        self.hold = False
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._socket = self._context.socket(zmq.ROUTER)
        self._socket.linger = 0
        self._socket.bind(endpoint)
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        held: list[list[bytes]] = []
        while not self._stop.is_set():
            if self._socket.poll(2):
                held.append(self._socket.recv_multipart())
            if not self.hold:
                for message in held:
                    self._socket.send_multipart(message)
                held.clear()

    def close(self) -> None:
        self._stop.set()
        self._thread.join()
        self._socket.close()
        self._context.term()
