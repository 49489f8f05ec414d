"""Rolling deploys: which runs decline their job, and which host gets it then."""

from __future__ import annotations

import asyncio
import importlib.util
import sys
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from functools import partial
from typing import Any

import pytest

import zcluster
from tests.unit.jobs.flows import Flow, effects, no_effects, note  # noqa: F401
from tests.unit.jobs.world import KEYS, Runner, World, function
from zcluster.base.types import SECOND
from zcluster.jobs.model import records, transitions
from zcluster.jobs.model.records import JobRecord, Routing, Wait
from zcluster.jobs.model.transitions import Declined, Raised, Suspended
from zcluster.jobs.runner.job_runner import Code

pytestmark = pytest.mark.medium

# -- runs -------------------------------------------------------------------------------------------------------------
MIXED = Routing("old", may_decline=True, has_other_version=True)
UNIFORM = Routing("old", may_decline=True)
LAST = Routing("old")


def run_on(flow: Flow, code: Callable[..., Any], routing: Routing, **options: Any) -> JobRecord:
    """Run the job once with other code, under a claim with this routing."""
    job = zcluster.job(name=flow.job().record.function, **options)(lambda: None)
    vars(code).update(vars(job))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(transitions, "claim", partial(transitions.claim, routing=routing))
        return flow.run_once(code)


@dataclass
class OldItem:
    name: str


@dataclass
class NewItem:
    name: str
    discount: int


class OldKind(Enum):
    MAIL = "mail"


class NewKind(Enum):
    SMS = "sms"


def with_parameters(parameters: str) -> Callable[..., Any]:
    namespace = dict(globals())
    exec(f"def code({parameters}): return note('ran')", namespace)
    return namespace["code"]


@pytest.mark.parametrize(
    ("new", "arguments", "old"),
    [
        ("to, language", ("ada", "de"), "to"),
        ("to", ("ada",), "to, language"),
        ("to, language, subject", ("ada", "de", "hi"), "to, subject"),
        ("to: list[str]", (["ada"],), "to: str"),
        ("item: NewItem", (NewItem("pen", 5),), "item: str"),
        ("kind: NewKind", (NewKind.SMS,), "kind: OldKind"),
    ],
)
def test_job_that_does_not_fit_is_declined_and_fails_only_on_the_last_host(new, arguments, old) -> None:
    flow = Flow(with_parameters(new), *arguments)
    record = run_on(flow, with_parameters(old), UNIFORM)
    assert (record.state, record.attempt, record.failures, record.started) == ("waiting", 0, 0, 0)
    assert (record.routing.declined_by, record.error_type) == (("runner",), "")
    assert run_on(flow, with_parameters(old), LAST).state == "failed"
    assert effects == []


@pytest.mark.parametrize(
    ("new", "arguments", "old"),
    [
        ("items: list[NewItem]", ([NewItem("pen", 5)],), "items: list[OldItem]"),
        ("to, is_test", ("ada", True), "to, is_urgent"),
    ],
)
@pytest.mark.parametrize("routing", [UNIFORM, LAST])
def test_job_that_would_change_its_meaning_is_left_to_other_code_if_there_is_any(new, arguments, old, routing) -> None:
    flow = Flow(with_parameters(new), *arguments)
    assert (run_on(flow, with_parameters(old), MIXED).state, effects) == ("waiting", [])
    assert (run_on(flow, with_parameters(old), routing).state, effects) == ("done", ["ran"])


def test_job_that_fits_other_code_runs_there() -> None:
    flow = Flow(with_parameters("item: OldItem, to, copies=1"), OldItem("pen"), "ada")
    assert run_on(flow, with_parameters("to, item: OldItem"), MIXED).state == "done"


def test_type_error_of_the_function_is_its_own_failure() -> None:
    flow = Flow(lambda to: to + 1, "ada")
    record = run_on(flow, flow.function, MIXED, retries=1)
    assert (record.failures, record.error_type, record.routing.version) == (1, "builtins.TypeError", "")


def test_failed_workflow_keeps_its_version() -> None:
    flow = Flow(lambda: zcluster.current_job().step("first", note, 1) / 0)
    assert run_on(flow, flow.function, MIXED, retries=1).routing.version == "old"


def test_declined_job_without_rerun_may_still_begin() -> None:
    flow = Flow(with_parameters("to, language"), "ada", "de")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(transitions, "settle", partial(settle_without_rerun, transitions.settle))
        assert run_on(flow, with_parameters("to"), MIXED, rerun=False).state == "waiting"
        assert run_on(flow, flow.function, LAST, rerun=False).state == "done"


def settle_without_rerun(settle, keys, job, outcome, policy, *others):
    return settle(keys, job, outcome, policy._replace(rerun=False), *others)


def new_quote() -> NewItem:
    return note(NewItem("pen", 5))


def old_quote() -> int:
    return note(5)


def plain_workflow(quote: Callable[[], Any]) -> Callable[[], Any]:
    def workflow() -> str:
        run = zcluster.current_job()
        run.step("quote", quote)
        run.sleep("nap", 60)
        return run.step("book", note, "booked")

    return workflow


def async_workflow(quote: Callable[[], Any]) -> Callable[[], Any]:
    async def ask() -> Any:
        return quote()

    ask.__annotations__ = quote.__annotations__

    async def workflow() -> str:
        run = zcluster.current_job()
        await asyncio.gather(run.step("quote", ask), run.aio.sleep("nap", 60))
        return run.step("book", note, "booked")

    return workflow


@pytest.mark.parametrize("make", [plain_workflow, async_workflow])
def test_workflow_with_an_unreadable_step_is_declined_and_goes_on_elsewhere(make) -> None:
    flow = Flow(make(new_quote))
    flow.run()
    record = run_on(flow, make(old_quote), UNIFORM)
    assert (record.state, record.failures, record.routing.declined_by) == ("waiting", 0, ("runner",))
    record = run_on(flow, flow.function, LAST)
    assert (record.state, record.attempt, effects) == ("done", 1, [NewItem("pen", 5), "booked"])


# -- schedulers -------------------------------------------------------------------------------------------------------
def hosts(*versions: str, **policy: int) -> tuple[World, list[Runner]]:
    world = World({"f": function(**policy)})
    runners = [world.add_runner(1, site=f"host {number}", version=one) for number, one in enumerate(versions)]
    world.settle()
    return world, runners


def start(world: World, job_id: str = "j", **fields: Any) -> Runner:
    world.enqueue(job_id, **fields)
    world.settle()
    world.settle(0.3)
    return world.runners[world.jobs[job_id].runner]


def test_each_host_gets_a_job_once_and_the_last_cannot_decline() -> None:
    world, runners = hosts("old", "old", "new")
    start(world)
    claims = []
    while (record := world.jobs["j"]).routing.may_decline:
        claims.append(record.runner)
        world.finish("j", Declined("no"))
        world.settle(0.3)
    assert sorted([*claims, record.runner]) == [runner.id for runner in runners]
    assert (record.attempt, record.error) == (1, "")


@pytest.mark.parametrize(
    ("versions", "differs"), [(("old", "new"), True), (("old", "old"), False), (("old", ""), True)]
)
def test_claim_tells_whether_another_host_has_other_code(versions, differs) -> None:
    world, runners = hosts(*versions)
    if start(world, "first") is runners[0]:
        routing = world.jobs["first"].routing
    else:
        start(world)
        routing = world.jobs["j"].routing
    assert routing == Routing("old", may_decline=True, has_other_version=differs)


@pytest.mark.parametrize(("other", "may_decline"), [("new", True), ("old", False), ("", False)])
def test_only_host_of_a_limited_function_declines_only_for_other_code(other, may_decline) -> None:
    world, _ = hosts("old", other, concurrency=1)
    start(world)
    assert world.jobs["j"].routing == Routing("old", may_decline=may_decline, has_other_version=may_decline)


def test_job_of_a_limited_function_does_not_wait_for_a_deploy_that_never_comes(monkeypatch) -> None:
    monkeypatch.setattr("zcluster.jobs.runner.versions.ROLLOUT_MAX", 60 * SECOND)
    world, (old, _) = hosts("old", "new", concurrency=1)
    start(world)
    world.finish("j", Declined("no"))
    world.settle(50)
    assert world.state("j") == "waiting"
    world.settle(11)
    assert (world.jobs["j"].runner, world.jobs["j"].routing.may_decline) == (old.id, False)


def test_declined_job_holds_up_its_key_and_no_other_job() -> None:
    world, _ = hosts("old", "new")
    busy = start(world, "long")
    decliner = start(world, key="k")
    world.finish("j", Declined("no"))
    world.enqueue("later", key="k")
    assert start(world, "other") is decliner
    world.finish("other")
    assert world.running == ["long"]
    world.finish("long")
    assert world.jobs["j"].runner == busy.id


def test_declined_job_comes_back_when_the_other_host_is_gone() -> None:
    world, _ = hosts("old", "new")
    busy = start(world, "long")
    decliner = start(world)
    world.finish("j", Declined("no"))
    world.kill(busy)
    world.expire_lease(busy)
    world.settle()
    world.settle(29)
    assert world.state("j") == "waiting"
    world.settle(2)
    world.finish("long")
    assert (world.jobs["j"].runner, world.jobs["j"].routing.may_decline) == (decliner.id, False)


def test_job_of_a_limited_function_is_named_until_its_owner_deploys() -> None:
    world, (old, new) = hosts("old", "new", concurrency=1)
    start(world)
    world.finish("j", Declined("no"))
    world.settle(1)
    assert world.started == ["j"]
    assert "job j does not fit" in records.SUMMARY.read("", world.store[KEYS.summary]).unstartable["f"]
    world.add_runner(1, site=old.site, version="new")
    old.scheduler.drain()
    world.settle(1)
    assert world.jobs["j"].runner == new.id
    assert records.SUMMARY.read("", world.store[KEYS.summary]).unstartable == {}


@pytest.mark.parametrize(
    ("outcome", "stays"),
    [
        (Suspended(None), True),
        (Raised("no", "ValueError"), True),
        (Raised("no", "ValueError", is_stepless=True), False),
    ],
)
def test_workflow_waits_for_a_busy_host_with_its_version(outcome, stays) -> None:
    world, _ = hosts("old", "new", retries=1)
    other = start(world, "long")
    own = start(world)
    world.enqueue("urgent", priority=1)
    world.settle(0.3)
    world.settle(1)
    world.finish("j", outcome)
    assert world.jobs["urgent"].runner == own.id
    world.finish("long")
    world.settle(1)
    assert world.jobs["j"].runner == ("" if stays else other.id)


@pytest.mark.parametrize("outcome", [Declined("no"), Suspended(None)])
def test_job_waits_for_a_host_between_two_job_runners(outcome) -> None:
    world, runners = hosts("old", "new")
    first = start(world)
    (second,) = (runner for runner in runners if runner is not first)
    wanted = second if isinstance(outcome, Declined) else first
    version = "old" if wanted is runners[0] else "new"
    wanted.scheduler.drain()
    world.settle()
    world.finish("j", outcome)
    world.settle(5)
    assert world.started == ["j"]
    successor = world.add_runner(1, site=wanted.site, version=version)
    world.settle()
    assert world.jobs["j"].runner == successor.id


def test_workflow_moves_on_when_its_version_is_gone() -> None:
    world, runners = hosts("old", "new")
    own = start(world)
    world.finish("j", Suspended(Wait("nap", until=world.now + 60 * SECOND)))
    own.scheduler.drain()
    world.settle()
    world.settle(61)
    assert [world.jobs["j"].runner] == [runner.id for runner in runners if runner is not own]


def test_single_cluster_stores_no_routing() -> None:
    world = World({"f": function()})
    world.add_runner()
    start(world)
    assert world.jobs["j"].routing is None


# -- the version of some code -----------------------------------------------------------------------------------------
def test_version_follows_the_text_of_the_code_and_not_its_directory(tmp_path, monkeypatch) -> None:
    def version(directory: str, result: int) -> str:
        file = tmp_path / directory / "rolling.py"
        file.parent.mkdir()
        file.write_text(f"import zcluster\n@zcluster.job\ndef send(): return {result}\n")
        spec = importlib.util.spec_from_file_location("rolling", file)
        module = importlib.util.module_from_spec(spec)
        monkeypatch.setitem(sys.modules, "rolling", module)
        spec.loader.exec_module(module)
        return Code([module]).version()

    assert version("a", 1) == version("b", 1) != version("c", 2)


def test_settings_of_a_host_are_no_part_of_the_version(tmp_path, monkeypatch) -> None:
    def load(name: str, text: str) -> Any:
        file = tmp_path / f"{name}.py"
        file.write_text(text)
        spec = importlib.util.spec_from_file_location(name, file)
        module = importlib.util.module_from_spec(spec)
        monkeypatch.setitem(sys.modules, name, module)
        spec.loader.exec_module(module)
        return module

    code = Code([load("settled", "import zcluster\n@zcluster.job\ndef send(): pass\n")])
    version = code.version()
    load("settled.local", "HOST = 'one'\n")
    assert code.version() == version
    load("settled.models", "class Item: pass\n")
    assert code.version() != version
