"""A real supervisor in the test's process, whose loop the test turns. Its children only sleep."""

from __future__ import annotations

import json
import os
import signal
import time

import zmq

from tests.polling import Polling
from zcluster import config
from zcluster.base import wire
from zcluster.supervisor.children import STARTED_FIRST
from zcluster.supervisor.main import Supervisor
from zcluster.system import process as system

SLEEP = ("-Sc", "import time; time.sleep(600)")


class SteppedSupervisor:
    """`commands` replace the programs of some kinds of children. Nothing runs before `begin` or `start`."""

    def __init__(self, spec, *, owner=None, **commands):
        self.path = spec.path
        self._lock = os.open(spec.path / "lock", os.O_RDWR | os.O_CREAT)
        commands = dict.fromkeys(STARTED_FIRST, SLEEP) | commands
        self.supervisor = Supervisor(spec, owner=owner, commands=commands, lock=self._lock)
        self.fleet = self.supervisor.fleet
        self.client = None

    def begin(self):
        """Adopt or start the children, open the control socket, and connect `client` to it."""
        self.supervisor.begin(None)
        self.supervisor.open_control()
        self.client = self.supervisor.handlers.requests.context.socket(zmq.DEALER)
        self.client.linger = 0
        self.client.connect(self.fleet.spec.endpoint("supervisor", config.CONTROL))
        return self

    def start(self, name):
        """Start one child, and return its process."""
        child = self.fleet.children[name]
        self.fleet.start(child, time.monotonic_ns())
        return child.process

    def collect(self, name):
        """Wait for a child's exit, and return its exit code."""
        child = self.fleet.children[name]
        assert child.process.exited(60)
        self.fleet.collect(child, time.monotonic_ns())
        return child.exit_code

    def turn(self):
        ready = {self.supervisor.handlers.requests.socket: zmq.POLLIN}
        if system.readable(self.supervisor._signals, 0):
            ready[self.supervisor._signals] = zmq.POLLIN
        self.supervisor.turn(ready)

    def run(self, until):
        polling = Polling()
        self.turn()
        while not until():
            polling.pause()
            self.turn()

    def send(self, verb, **arguments):
        self.client.send(wire.encode([verb, arguments]))

    def receive(self):
        """Return the fields of the next reply, or "ErrorClass: text" for a refusal."""
        while True:
            self.run(lambda: self.client.poll(0))
            succeeded, body, *_ = wire.decode(self.client.recv())
            if succeeded is not None:
                return body if succeeded else ": ".join(body)

    def ask(self, verb, **arguments):
        self.send(verb, **arguments)
        return self.receive()

    def states(self):
        return {process["name"]: process["state"] for process in self.ask("status")["processes"]}

    def events(self, kind):
        lines = (self.path / "logs" / "events.jsonl").read_text().splitlines()
        return [event for event in map(json.loads, lines) if event["event"] == kind]

    def close(self):
        for child in self.fleet.living():
            child.process.signal(signal.SIGKILL)
            assert child.process.exited(60)
            child.process.reap()
        if self.client is not None:
            self.client.close()
        self.supervisor.close()
        for descriptor in (self._lock, self.supervisor._signals, self.supervisor._signal_write):
            os.close(descriptor)
        if self.supervisor.owner_fd is not None:
            os.close(self.supervisor.owner_fd)
