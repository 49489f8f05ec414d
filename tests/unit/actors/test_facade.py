"""The handle and `client.actors`, on a backend that only records."""

from __future__ import annotations

import asyncio
import functools
import pickle
from typing import Generic, NamedTuple

import pytest

import zcluster
from zcluster.actors.backend import ActorInfo
from zcluster.actors.client import Actors, AsyncActors
from zcluster.tasks.options import apply_options
from zcluster.tasks.protocol import DEFAULT


class Ref(NamedTuple):
    id: str
    name: str
    class_name: str
    methods: list[str]

    def call(self, method, args, kwargs):
        return method, args, kwargs


class Backend:
    def __init__(self) -> None:
        self.actors: list[Ref] = []

    def create(self, cls, args, kwargs, options, methods):
        self.actors.append(Ref(str(len(self.actors)), options.name, f"tests:{cls.__name__}", methods))
        return self.actors[-1]

    def find(self, name, options):
        return next((actor for actor in self.actors if actor.name == name), None)

    def find_dormant(self, name):
        return None

    def warn_if_outdated(self, actor):
        pass

    def describe(self):
        return [ActorInfo(actor.id, actor.name, actor.class_name, "running") for actor in self.actors]

    def end(self, actor):
        self.actors.remove(actor)
        return True


class Base:
    def inherited(self): ...
    def replaced(self): ...


class Model(Base):
    replaced = None
    weight = 1

    class Settings: ...

    def __call__(self): ...
    def predict(self): ...
    def name(self): ...
    def _actor(self): ...
    @classmethod
    def load(cls): ...
    @staticmethod
    def version(): ...
    @functools.cache  # noqa: B019
    def cached(self): ...
    @property
    def size(self): ...


def actors(backend: Backend | None = None, **options) -> Actors:
    return Actors(backend or Backend(), apply_options(DEFAULT, options))


def test_handle_offers_the_methods_of_the_class_and_nothing_else() -> None:
    model = actors().create(Model)
    assert dir(model) == ["__call__", "_actor", "cached", "inherited", "load", "name", "predict", "version"]
    assert [name for name in dir(type(model)) if not name.startswith("__") and not hasattr(Generic, name)] == []
    assert model.name(1, self=2) == ("name", (1,), {"self": 2})
    assert model(3) == ("__call__", (3,), {})
    with pytest.raises(AttributeError, match=r"Model 0 has no method 'predcit'.*predict"):
        model.predcit  # noqa: B018
    with pytest.raises(AttributeError):
        model.weight = 2
    with pytest.raises(zcluster.WrongType, match="not callable"):
        actors().create(Base)()


def test_copies_of_a_handle_are_equal() -> None:
    facade = actors()
    first, second = facade.create(Model), facade.create(Model)
    assert len({first, second, pickle.loads(pickle.dumps(first))}) == 2
    assert pickle.loads(pickle.dumps(first.predict))() == ("predict", (), {})


def test_unknown_name_lists_the_known_ones() -> None:
    facade = actors(name="model")
    model = facade.create(Model)
    assert facade.get("model") == model
    with pytest.raises(zcluster.UnknownActor, match=r"no actor is named 'modle' \(there are: 'model'\)"):
        facade.get("modle")
    assert [facade.end("model"), facade.end("model")] == [True, False]


def test_empty_name_finds_no_unnamed_actor() -> None:
    facade = actors()
    facade.create(Model)
    assert not facade.end("")


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"timeout": 5}, zcluster.NotSupported),
        ({"priority": 1}, zcluster.NotSupported),
        ({"backoff": 1}, zcluster.NotSupported),
        ({"retries": 1}, zcluster.InvalidInput),
    ],
)
def test_options_without_an_effect_are_refused(options, error) -> None:
    with pytest.raises(error, match=next(iter(options))):
        actors(**options).create(Model)


def test_only_a_class_makes_an_actor() -> None:
    with pytest.raises(zcluster.WrongType, match="from a class"):
        actors().create(Model())


def test_async_facade() -> None:
    async def use(facade: AsyncActors) -> None:
        model = await facade.create(Model)
        assert await facade.get("model") == model
        assert [info.name for info in await facade.list()] == ["model"]
        assert await facade.end(model)

    asyncio.run(use(AsyncActors(Backend(), apply_options(DEFAULT, {"name": "model"}))))
