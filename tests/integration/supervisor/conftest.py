"""Fixtures for the supervisor's tests."""

from __future__ import annotations

import signal
import tempfile
from contextlib import ExitStack

import msgspec
import pytest

from tests.integration.supervisor.stepping import SteppedSupervisor
from zcluster.admin import directory
from zcluster.config import make_settings, save_spec


@pytest.fixture
def describe(tmp_path, monkeypatch):
    """A function that creates a cluster's directory and returns its description. By default it has one node."""
    monkeypatch.setenv("ZCLUSTER_HOME", str(tmp_path / "home"))

    def describe(**settings):
        spec = directory.create("c", make_settings(**{"nodes": 1, "workers": 0, **settings}))
        spec = msgspec.structs.replace(spec, created=True)
        save_spec(spec)
        monkeypatch.chdir(spec.path)  # only a process that works there can be adopted
        return spec

    with tempfile.TemporaryDirectory() as sockets:  # `tmp_path` is too long for a socket
        monkeypatch.setenv("ZCLUSTER_SOCKETS", sockets)
        yield describe


@pytest.fixture
def supervise(describe):
    """A function that returns a `SteppedSupervisor`. Its processes end with the test."""
    with ExitStack() as stack:
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            stack.callback(signal.signal, number, signal.getsignal(number))

        def supervise(spec=None, **options):
            stepped = SteppedSupervisor(spec or describe(), **options)
            stack.callback(stepped.close)
            return stepped

        yield supervise
