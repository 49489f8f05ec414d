"""The descriptors that an import has opened are reported if forked processes cannot share them."""

from __future__ import annotations

import errno
import os
import socket
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.skips import needs_proc
from zcluster.admin.deploying.shared_descriptors import LISTENER, describe_new, open_descriptors

SOCKETS = "/no/such/directory"


@pytest.mark.parametrize("like_macos", [False, True])
def test_sockets_are_named_even_if_the_system_does_not_say_which_ones_listen(monkeypatch, like_macos: bool) -> None:
    if like_macos:
        monkeypatch.setattr(socket.socket, "getsockopt", Mock(side_effect=OSError(errno.ENOPROTOOPT, "refused")))
    earlier = open_descriptors()
    with ExitStack() as opened:
        server = opened.enter_context(socket.create_server(("127.0.0.1", 0)))
        opened.enter_context(socket.create_connection(server.getsockname()))
        opened.enter_context(socket.socket())
        opened.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        expected = {LISTENER, f"a connection to 127.0.0.1:{server.getsockname()[1]}", "a socket that is not connected"}
        assert set(describe_new(earlier, SOCKETS)) == expected


def test_a_descriptor_that_cannot_be_examined_is_named(monkeypatch) -> None:
    earlier = open_descriptors()
    with socket.socket():
        monkeypatch.setattr(os, "get_blocking", Mock(side_effect=OSError(errno.EPERM, "denied")))
        assert describe_new(earlier, SOCKETS) == ["a descriptor that cannot be examined (denied)"]


@needs_proc  # the two ends of a pipe have one inode only on Linux
def test_a_pipe_is_named_only_if_another_process_writes_to_it() -> None:
    earlier = open_descriptors()
    reading, writing = os.pipe()
    with open(reading, "rb"):
        with open(writing, "wb"):
            assert describe_new(earlier, SOCKETS) == []
        assert describe_new(earlier, SOCKETS) == ["a pipe from another process"]


def test_a_file_is_named_if_it_is_read_even_under_the_number_of_an_earlier_one(tmp_path: Path) -> None:
    path = tmp_path.resolve() / "table"
    with open(tmp_path / "other", "wb"):
        earlier = open_descriptors()
    with path.open("wb"):
        assert describe_new(earlier, SOCKETS) == []
    with path.open("rb"):
        assert describe_new(earlier, SOCKETS) == [f"the file {path}"]


def test_a_connection_that_the_imports_own_server_has_accepted_is_not_named() -> None:
    with socket.socket() as scraper:
        earlier = open_descriptors()
        with socket.create_server(("127.0.0.1", 0)) as server:
            scraper.connect(server.getsockname())
            with server.accept()[0]:
                assert describe_new(earlier, SOCKETS) == [LISTENER]


def test_the_files_that_prometheus_replaces_after_a_fork_are_not_named(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("PROMETHEUS_MULTIPROC_DIR", str(tmp_path))
    earlier = open_descriptors()
    with open(tmp_path / "counter_1.db", "a+b"):
        assert describe_new(earlier, SOCKETS) == []
