"""No task option is forgotten on the rarer paths of a call: in an actor, and inside a task that waits for it."""

from __future__ import annotations

import contextvars
import os
import sys
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple
from unittest.mock import patch

import msgspec
import pytest

import zcluster
from zcluster import Client, LocalCluster
from zcluster.actors import lifetime
from zcluster.errors import NotSupported
from zcluster.tasks.options import OPTIONS
from zcluster.tasks.protocol import Options
from zcluster.tasks.shipping import calls

pytestmark = pytest.mark.medium

TIMEOUT_S = 60


def surroundings() -> object:
    """Return the state of the process and thread that an option would most likely change."""
    variables = {variable.name: repr(value) for variable, value in contextvars.copy_context().items()}
    return dict(os.environ), os.getcwd(), os.nice(0), variables


class Sample(NamedTuple):
    """A value other than the default, and what a call can see of it."""

    value: object
    observe: Callable[[], object] = surroundings


SAMPLES = {
    "timeout": Sample(3600),
    "retries": Sample(1),
    "backoff": Sample(1),
    "priority": Sample(1),
    "name": Sample("sample"),
    "output": Sample("log"),
    "restarts": Sample(2),
}


class Observer:
    def call(self, observe: Callable[[], object]) -> object:
        return observe()


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """One worker, so that a task must run its subtasks itself."""
    with LocalCluster(nodes=1, workers=1) as one:
        yield one


@pytest.fixture(scope="module")
def client(cluster: LocalCluster) -> Iterator[Client]:
    with zcluster.connect(cluster.directory) as one:
        yield one


def run(client: Client, options: dict[str, Any], function: Callable[..., Any], *args: object) -> Any:
    return client.options(**options).submit(function, *args).result(TIMEOUT_S)


def run_nested(options: dict[str, Any], function: Callable[[], object]) -> object:
    with zcluster.connect() as inner:
        return inner.options(**options).submit(function).result()


def run_in_actor(client: Client, options: dict[str, Any], observe: Callable[[], object]) -> tuple[object, object]:
    """Return all that the cluster and the handle keep of the options, and what a method observes."""
    with patch.object(lifetime, "_register", wraps=lifetime._register) as register:
        actor: Any = client.options(**options).actor(Observer)
    try:
        _, record, recipe = register.call_args.args
        kept = msgspec.structs.replace(record, id="", created_at=0), recipe.context.options, actor.__actor__._retries
        return kept, actor.call(observe).result(TIMEOUT_S)
    finally:
        client.actors.end(actor)


def test_every_option_has_a_sample() -> None:
    assert SAMPLES.keys() == OPTIONS.keys(), "see 'Adding a task option' in docs/internals/extending.md"


@pytest.mark.parametrize("name", SAMPLES)
def test_nested_task_has_its_own_value_and_leaves_its_parents(client: Client, name: str) -> None:
    value, observe = SAMPLES[name]

    def parent(options: dict[str, Any]) -> tuple[object, object]:
        return run_nested(options, observe), observe()

    plain, changed = run(client, {}, observe), run(client, {name: value}, observe)
    assert observe is surroundings or plain != changed, "the sample does not show the option"
    assert run(client, {name: value}, parent, {}) == (plain, changed)
    assert run(client, {}, parent, {name: value}) == (changed, plain)


@pytest.mark.parametrize("name", SAMPLES)
def test_actor_takes_the_option_or_refuses_it(client: Client, name: str) -> None:
    value, observe = SAMPLES[name]
    if OPTIONS[name].not_for_actors:
        with pytest.raises(NotSupported, match=name):
            run_in_actor(client, {name: value}, observe)
        return
    needed = {"restarts": 1}  # by `retries`
    kept_plain, _ = run_in_actor(client, needed, observe)
    kept, seen = run_in_actor(client, needed | {name: value}, observe)
    assert kept != kept_plain, "pass the option on in actors/lifetime.py, or set not_for_actors"
    assert observe is surroundings or seen == run(client, {name: value}, observe)


def test_each_call_is_executed_with_its_own_options(client: Client) -> None:
    def options_in_force() -> Options:
        frame: Any = sys._getframe(1)
        assert frame.f_code is calls.run_call.__code__
        options: Options = frame.f_locals["options"]
        return options

    assert run(client, {"name": "alone"}, options_in_force) == Options(name="alone")
    assert run(client, {"name": "parent"}, run_nested, {"retries": 1}, options_in_force) == Options(retries=1)
