"""Assign each message shape to its protocol.

A new record in one of these packages counts as travelling until `LOCAL` says otherwise, so an omission fails a test.
"""

from __future__ import annotations

from typing import NamedTuple

from tests.protocols.shapes import Shape, is_within
from zcluster.actors import connection
from zcluster.base import wire
from zcluster.jobs.model import records
from zcluster.tasks import protocol


def _paths(text: str) -> tuple[str, ...]:
    return tuple(f"zcluster.{name}" for name in text.split())


class Protocol(NamedTuple):
    """A set of shapes with one number.

    Attributes:
        raising: how to raise the number.
        pickled: the places whose records, reducing classes, passed functions and pickled tuples belong to it.
        encoded: the places whose Structs belong to it.
        whole: the modules whose constants belong to it too, and the plain classes whose instances are pickled.
    """

    name: str
    number: int
    raising: str
    pickled: tuple[str, ...] = ()
    encoded: tuple[str, ...] = ()
    whole: tuple[str, ...] = ()

    def includes(self, shape: Shape) -> bool:
        if shape.kind == "plain":
            return shape.name in self.whole
        if is_within(shape.name, self.whole):
            return True
        if is_within(shape.name, LOCAL) or shape.kind == "constant":
            return False
        return is_within(shape.name, self.pickled) or (shape.kind == "struct" and is_within(shape.name, self.encoded))


PROTOCOLS = (
    Protocol(
        "tasks",
        protocol.PROTOCOL,
        "raise PROTOCOL in zcluster/tasks/protocol.py, and see RECIPE_PROTOCOL_MIN in tasks/actor_hosting/kept.py",
        pickled=_paths(
            "actors connecting.shared connecting.systems api._reconnect apps executor joblib jobs.execute jobs.hooks "
            "jobs.host jobs.model.transitions mapreduce services shipping streams.groups.member.Options tasks"
        ),
        whole=_paths(
            "tasks.interrupt.Interrupted tasks.protocol tasks.queries mapreduce.codec.Codec "
            "mapreduce.functions.FunctionJob mapreduce.job.Job mapreduce.streaming.job.StreamingJob"
        ),
    ),
    Protocol(
        "actors",  # services have the same protocol
        connection.PROTOCOL,
        "raise PROTOCOL in zcluster/actors/connection.py",
        pickled=_paths(
            "actors.cluster actors.handle actors.monitor actors.pickling actors.sources services.backend.Reading "
            "connecting.systems api._reconnect services.cluster services.handle shipping.payload shipping.pickling"
        ),
        whole=_paths("actors.connection services.records"),
    ),
    Protocol(
        "jobs",
        records.FORMAT,
        "raise FORMAT in zcluster/jobs/model/records.py, and go on reading the older formats",
        pickled=_paths("jobs.replay"),
        encoded=_paths("jobs"),
        whole=_paths("jobs.model.records"),
    ),
    Protocol(
        "cluster",
        wire.VERSION,
        "start a cluster version, as docs/internals/extending.md describes",
        encoded=_paths("base config consensus coordination machines node objects streams supervisor system transport"),
        whole=_paths("base.wire"),
    ),
)

LOCAL = _paths(
    """
    actors.backend actors.cycles actors.items actors.lifetime actors.link actors.server
    actors.stacks actors.unseen
    apps.application apps.consumer_part apps.parts config.settings.Rules
    jobs.model.backlog jobs.calls.single_job jobs.model.info jobs.model.request jobs.runner.workload
    jobs.model.transitions.Policy jobs.model.transitions.Version jobs.model.transitions.Write jobs.runner.adoption
    jobs.runner.neighbours jobs.runner.discovery jobs.calls.search apps.pace coordination.trend
    mapreduce.driver mapreduce.keys mapreduce.scratch mapreduce.streaming.run node.histories
    node.snapshot_transfer.Installed tasks.direct.remove_endpoint
    mapreduce.copies._seed mapreduce.rows._records_above mapreduce.suspicions
    services.batching.Result services.batching.batching_of services.overview services.release services.routing
    services.error_log services.figures services.scaling services.annotations services.upload_paths
    jobs.schemas services.results._as_base
    services.upload_parts services.validation.read_json services.http_calls._read_shell_argument
    tasks.client.backend tasks.client.cluster tasks.client.cluster_aio tasks.client.dependants tasks.client.futures
    tasks.client.inputs tasks.client.loan tasks.client.printing tasks.client.signatures tasks.interrupt tasks.options
    tasks.router tasks.running tasks.shared_files shipping.globals.changes shipping.globals.merging
    shipping.program shipping.script shipping.selection shipping.setup.replay_plan shipping.together
    shipping.setup.applying shipping.setup.preparation shipping.pickling.markers._State
    shipping.setup.module_reach shipping.setup.module_reading shipping.setup.module_values
    shipping.setup.scope shipping.setup.top_level tasks.worker.inbox tasks.worker.loans tasks.worker.outbox
    tasks.worker.output actors.pickling._dump_objects shipping.payload.load_exception shipping.payload.outcome
    tasks.revocation tasks.worker.custody tasks.worker.runner_process.RunnerReply
    actors.pickling.Arguments actors.pickling._pin_result
    shipping.globals.lifetimes shipping.globals.untracked._refers_to
    tasks.worker.spawned tasks.worker.spawner
    node.loop tasks.worker.spares shipping.setup.own_modules.known shipping.setup.ownership.data_flow
    shipping.setup.ownership.holding shipping.setup.ownership.outside shipping.setup.ownership.places
    shipping.setup.ownership.rules shipping.setup.ownership.tables shipping.setup.ownership.writers
    """
)
"""The places whose records and functions never leave their process."""

PICKLING = _paths(
    "actors connecting.shared connecting.systems api apps executor joblib jobs mapreduce services shipping "
    "streams.groups.member tasks"
)
"""The places that hand functions and classes of zcluster to a pickler."""
