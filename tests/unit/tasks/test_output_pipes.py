"""A worker cuts a runner's output only at the ends of lines, and at the end of a task."""

from __future__ import annotations

import os
from contextlib import closing
from unittest.mock import Mock

import pytest

from zcluster.tasks.worker import output
from zcluster.tasks.worker.output import STDOUT, OutputPipes

LONG = b"x" * 5000


@pytest.fixture
def pipes():
    with closing(OutputPipes(Mock())) as pipes, open(pipes.open(STDOUT), "wb", buffering=0) as file:
        pipes.write = file.write
        yield pipes


def read(pipes, **options):
    return b"".join(data for _, data in pipes.read(**options))


def test_a_line_that_is_longer_than_the_pipe_stays_whole(pipes):
    for _ in range(20):
        pipes.write(LONG)
        assert read(pipes) == b""
    pipes.write(b"\nnext")
    assert (read(pipes), read(pipes, partial=True)) == (LONG * 20 + b"\n", b"next")


def test_an_endless_line_is_cut_between_characters(pipes, monkeypatch):
    monkeypatch.setattr(output, "LINE_BYTES_MAX", 10)
    text = "aé€😀".encode() * 5
    for size in range(10, 20):
        pipes.write(text[:size])
        first = read(pipes)
        pipes.write(text[size:])
        assert first.decode() and first + read(pipes, partial=True) == text


def test_the_end_of_a_task_does_not_cut_the_next_tasks_line(pipes, monkeypatch):
    rest, really_read = [b"y\n" + LONG], os.read

    def read_and_continue(descriptor, size):
        data = really_read(descriptor, size)
        if rest:
            pipes.write(rest.pop())
        return data

    pipes.write(b"first\n" + LONG)
    monkeypatch.setattr(output.os, "read", read_and_continue)
    assert read(pipes, partial=True, is_writing=True) == b"first\n" + LONG + b"y\n"


def test_an_unfinished_line_of_an_ended_task_is_not_held_back_by_a_silent_successor(pipes, monkeypatch):
    monkeypatch.setattr(output, "LINE_END_MS", 1)
    for line in (b".", LONG):
        pipes.write(line)
        assert read(pipes, partial=True, is_writing=True) == line
