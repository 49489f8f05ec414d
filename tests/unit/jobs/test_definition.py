"""The decorator, the options of `enqueue`, and finding the job functions of a module."""

from __future__ import annotations

import functools
from datetime import datetime, timedelta
from types import ModuleType
from typing import Any

import pytest

import zcluster
from zcluster.base.types import SECOND
from zcluster.jobs.model.definition import find_jobs, load_module, spec_of
from zcluster.jobs.model.request import Options


def new_function():
    def double(number: int = 1) -> int:
        return 2 * number

    return double


def test_a_job_function_stays_a_plain_function() -> None:
    function = new_function()
    assert zcluster.job(rate="3/5m", backoff=timedelta(minutes=1), cron="@daily")(function) is function
    assert function(2) == 4
    spec = spec_of(function)
    assert (spec.rate, spec.backoff, spec.schedule.text) == ((3, 300 * SECOND), 60 * SECOND, "@daily")
    with pytest.raises(zcluster.Conflict, match="only in a job"):
        zcluster.current_job()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"cron": "61 * * * *"}, "bad minute"),
        ({"cron": "* * *"}, "five fields"),
        ({"cron": "0 0 30 2 *"}, "bad day-of-month"),
        ({"cron": "* * * * *", "timezone": "Europe/Atlantis"}, "no time zone"),
        ({"cron": "* * * * *", "timezone": "../x"}, "no time zone"),
        ({"cron": "* * * * *", "every": 5}, "not both"),
        ({"timezone": "UTC"}, "only goes with cron"),
        ({"every": 0}, "at least"),
        ({"rate": "10"}, "10/s"),
        ({"rate": "0/s"}, "10/s"),
        ({"rate": "1/5ms"}, "10/s"),
        ({"retries": -1}, "retries"),
        ({"concurrency": 0}, "concurrency"),
        ({"timeout": float("nan")}, "timeout"),
        ({"retry_on": OSError}, "without retries"),
        ({"backoff": 5, "backoff_max": 1}, "at least backoff"),
        ({"jitter": 0.5}, "without backoff"),
        ({"backoff": 1, "jitter": 2}, "from 0 to 1"),
        ({"overlap": 0}, "overlap"),
        ({"expires": 0}, "more than 0"),
        ({"queue": "a/b"}, "name of a queue"),
        ({"name": "two\nlines"}, "printable"),
    ],
)
def test_a_bad_option_is_refused_where_the_function_is_defined(options: dict[str, Any], message: str) -> None:
    with pytest.raises(zcluster.InvalidInput, match=message):
        zcluster.job(**options)


def test_functions_that_could_never_run_are_refused() -> None:
    def generator():
        yield

    def needy(argument): ...

    with pytest.raises(zcluster.WrongType, match="generator"):
        zcluster.job(generator)
    with pytest.raises(zcluster.WrongType, match="as keywords"):
        zcluster.job("name")
    with pytest.raises(zcluster.InvalidInput, match="without arguments"):
        zcluster.job(every=1)(needy)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"at": datetime.fromisoformat("2027-01-01")}, "needs a time zone"),
        ({"at": 1.8e12}, "seconds since 1970"),
        ({"at": 1, "delay": 1}, "not both"),
        ({"delay": -1}, "delay"),
        ({"id": ""}, "1 to 200"),
        ({"key": 17}, "must be a string"),
        ({"retries": 1}, "give it to @zcluster.job"),
        ({"transaction": object()}, r"kv\.transaction"),
        ({"metadata": {"a": "x" * 2000}}, "as an argument"),
    ],
)
def test_a_bad_option_of_enqueue_is_refused(options: dict[str, Any], message: str) -> None:
    with pytest.raises(zcluster.Error, match=message):
        Options().updated(options)


def test_a_later_delay_replaces_an_earlier_time() -> None:
    assert Options().updated({"at": 5, "key": "k"}).updated({"delay": 1, "key": None}) == Options(delay=SECOND, key="k")


class Proxy:
    def __getattribute__(self, name: str) -> None:
        raise RuntimeError("working outside of a request")

    def __call__(self) -> None: ...


def test_a_module_provides_its_own_imported_and_wrapped_functions() -> None:
    def named(name: str):
        return zcluster.job(name=name)(new_function())

    package, submodule, foreign = ModuleType("shop"), ModuleType("shop.mail"), ModuleType("other")
    vars(package).update(own=named("own"), cached=functools.cache(named("cached")), mail=submodule, other=foreign)
    vars(package).update(request=Proxy(), Tasks=type("Tasks", (), {"static": staticmethod(named("static"))}))
    vars(submodule).update(send=named("send"), shop=package)
    vars(foreign).update(unrelated=named("unrelated"))
    assert sorted(find_jobs(package)) == ["cached", "own", "send", "static"]

    vars(package).update(twin=named("own"))
    with pytest.raises(zcluster.Conflict, match="two job functions"):
        find_jobs(package)


def test_a_module_that_cannot_be_imported_is_named() -> None:
    with pytest.raises(zcluster.InvalidInput, match="'no_such_jobs' cannot be imported: ModuleNotFoundError"):
        load_module("no_such_jobs")


def test_a_function_takes_only_one_schedule() -> None:
    function = zcluster.job(cron="@daily")(new_function())
    with pytest.raises(zcluster.InvalidInput, match="already the job function"):
        zcluster.job(cron="@hourly")(function)
    wrapper = functools.wraps(function)(lambda: function(2))
    assert spec_of(zcluster.job(name="other", cron="@hourly")(wrapper)).name == "other"
