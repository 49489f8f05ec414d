"""Import paths that a release offered still lead to the same objects."""

import importlib
import pickle
import pkgutil
from pathlib import Path

import pytest

import zcluster
from tests.protocols import recording
from tests.protocols.inventory import PROTOCOLS
from zcluster import config
from zcluster.release import moved
from zcluster.shipping import inputs, program

PATHS = {
    "zcluster.actors.hosting.files:ActorFiles": "zcluster.tasks.actor_hosting.files:ActorFiles",
    "zcluster.adapters:ADAPTERS": "zcluster.connecting:ADAPTERS",
    "zcluster.adapters.job_store:current": "zcluster.connecting.job_store:current",
    "zcluster.admin.executor:Executor": "zcluster:Executor",
    "zcluster.admin.backup:backup_address": "zcluster.moving:backup",
    "zcluster.bench.labels:Font": "zcluster.text.labels:Font",
    "zcluster.bench.svg:Scale": "zcluster.text.svg:Scale",
    "zcluster.cli.bench:bench": "zcluster.cli.bench.command:bench",
    "zcluster.cli.demo:demo": "zcluster.cli.demo.command:demo",
    "zcluster.engines:is_address": "zcluster.adapters:is_address",
    "zcluster.engines.systems:System": "zcluster.connecting.systems:System",
    "zcluster.sim.history:Recorder": "zcluster.checker.history:Recorder",
    "zcluster.sim.history:RecordedStore": "zcluster.checker.history:RecordedStore",
    "zcluster.sim.own:Workload": "zcluster.sim.custom_machine:Workload",
    "zcluster.sim.verdict:check_history": "zcluster.checker.verdict:check_history",
    "zcluster.streams.feature:FEATURE": "zcluster.node.streams.feature:FEATURE",
    "zcluster.streams.records:Record": "zcluster.streams:Record",
    "zcluster.system.guests:is_guest": "zcluster.system.outsiders:is_outsider",
}


@pytest.mark.parametrize("released", PATHS)
def test_released_path_names_the_current_object(released):
    assert pkgutil.resolve_name(released) is pkgutil.resolve_name(PATHS[released])


RENAMED_CLASSES = [
    ("client.connection", "Slot", "ResultSlot"),
    ("client.lanes", "Handover", "UnfinishedAttempt"),
    ("client.question", "Question", "SingleReplyRequest"),
    ("client.requests", "Batch", "FrameBatch"),
    ("machines.kv.history", "History", "ChangeHistory"),
    ("node.duty", "Work", "DutyResult"),
    ("node.histories", "Histories", "DivergenceDetector"),
    ("node.loop", "Environment", "LoopEnvironment"),
    ("node.loop", "Inputs", "LoopInputs"),
    ("node.snapshot_transfer", "Incoming", "IncomingTransfer"),
    ("node.snapshot_transfer", "Outgoing", "OutgoingTransfer"),
    ("pool.batching", "Chunk", "ImapChunk"),
    ("pool.traffic", "Task", "PoolTask"),
    ("pool.traffic", "Traffic", "PoolSubmitter"),
    ("storage.chain", "Kept", "ChainSegment"),
    ("storage.wal", "Span", "FrameRange"),
    ("supervisor.children", "Fleet", "ChildProcesses"),
    ("tasks.client.connection", "Link", "RouterConnection"),
    ("tasks.client.inputs", "Inputs", "Dependencies"),
    ("tasks.client.loan", "Loan", "LoanConnection"),
    ("tasks.client.loan", "Loans", "ClientLoans"),
    ("tasks.client.map", "Chunk", "MapChunk"),
    ("tasks.client.session", "Session", "RouterSession"),
    ("tasks.revocation", "Order", "RouterCommand"),
    ("tasks.router.accounts", "Accounts", "FunctionStats"),
    ("tasks.router.lines", "Lines", "FairQueue"),
    ("tasks.router.loans", "Loans", "RouterLoans"),
    ("tasks.router.outgoing", "Outgoing", "ActionBuffer"),
    ("tasks.router.placement", "Placement", "WorkerIndex"),
    ("tasks.router.task", "Cancel", "PendingCancel"),
    ("tasks.router.task", "Task", "TaskRecord"),
    ("tasks.router.task", "Worker", "WorkerRecord"),
    ("tasks.worker.custody", "Custody", "TaskTable"),
    ("tasks.worker.custody", "Task", "HeldTask"),
    ("tasks.worker.inbox", "Inbox", "DefinitionStore"),
    ("tasks.worker.limits", "Limits", "LimitEnforcer"),
    ("tasks.worker.loans", "Loans", "WorkerLoans"),
    ("tasks.worker.outbox", "Outbox", "ResultBuffer"),
    ("tasks.worker.output", "Lines", "OutputLines"),
    ("tasks.worker.runner_process", "Reply", "RunnerReply"),
    ("tasks.worker.spares", "Order", "SpareRequest"),
]


@pytest.mark.parametrize(("module", "released", "current"), RENAMED_CLASSES)
def test_pickle_with_a_released_class_name_loads_the_renamed_class(module, released, current):
    loaded = pickle.loads(f"czcluster.{module}\n{released}\n.".encode())
    assert (loaded.__module__, loaded.__name__) == (f"zcluster.{module}", current)


def test_adapter_modules_import_under_their_released_package():
    released, current = (importlib.import_module(f"zcluster.{name}.calls") for name in ("engines", "adapters"))
    assert released is current


def test_every_former_name_leads_to_a_file():
    root = Path(zcluster.__file__).parents[1]
    paths = [root / name.replace(".", "/") for name in moved.MOVES.values()]
    assert [path for path in paths if not (path.is_dir() or path.with_suffix(".py").is_file())] == []


def test_a_former_name_of_no_module_is_not_found():
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("zcluster.tasks.shipping.missing")


def test_actors_of_an_earlier_release_know_the_modules_that_pickles_name():
    (actors,) = [protocol for protocol in PROTOCOLS if protocol.name == "actors"]
    names = [line.split()[0] for line in recording.read(actors).splitlines() if line.startswith("zcluster.shipping.")]
    values = [value for value in map(pkgutil.resolve_name, names) if callable(value)]
    assert len(values) > 50
    for value in (*values, inputs._load_joined):
        data = pickle.dumps(value)
        assert b"zcluster.tasks.shipping." in data, value
        assert pickle.loads(data) is value


@pytest.mark.parametrize(
    "released",
    [
        "zcluster.adapters.shared:_reconnect",
        "zcluster.adapters.systems:Systems",
        "zcluster.adapters.systems:running_cluster",
        "zcluster.streams.records:Page",
        "zcluster.streams.records:Record",
        "zcluster.streams.records:StreamInfo",
    ],
)
def test_workers_of_an_earlier_release_know_the_parts_of_a_client_and_of_a_page(released):
    module, name = released.split(":")
    assert pickle.dumps(pkgutil.resolve_name(released), protocol=0).startswith(f"c{module}\n{name}\n".encode())


@pytest.mark.parametrize("name", ["ClusterSpec", "DueRestart", "NodeSpec", "Settings"])
def test_a_clusters_description_is_pickled_under_its_released_name(name):
    assert pickle.dumps(getattr(config, name), protocol=0).startswith(f"czcluster.config\n{name}\n".encode())


def test_the_search_for_code_in_a_pickle_uses_the_pickled_name():
    assert program._BY_VALUE in pickle.dumps(program.rebuild.make_function)
