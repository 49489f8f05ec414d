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
            "actors adapters.shared adapters.systems api._reconnect apps executor joblib jobs.execute jobs.hooks "
            "jobs.host jobs.model.transitions mapreduce services streams.groups.member.Options tasks"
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
            "adapters.systems api._reconnect services.cluster services.handle tasks.shipping.payload "
            "tasks.shipping.pickling"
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
    actors.backend actors.cycles actors.items actors.lifetime actors.link actors.pickling.Arguments
    actors.pickling._dump_objects actors.pickling._pin_result actors.server actors.stacks actors.unseen apps.application
    apps.consumer_part apps.pace apps.parts config.settings.Rules coordination.trend jobs.calls.search
    jobs.calls.single_job jobs.model.backlog jobs.model.info jobs.model.request jobs.model.transitions.Policy
    jobs.model.transitions.Version jobs.model.transitions.Write jobs.runner.adoption jobs.runner.discovery
    jobs.runner.neighbours jobs.runner.workload jobs.schemas mapreduce.copies._seed mapreduce.driver mapreduce.keys
    mapreduce.rows._records_above mapreduce.scratch mapreduce.streaming.run mapreduce.suspicions node.histories
    node.loop node.snapshot_transfer.Installed services.annotations services.batching.Result
    services.batching.batching_of services.error_log services.figures services.http_calls._read_shell_argument
    services.overview services.release services.results._as_base services.routing services.scaling services.upload_parts
    services.upload_paths services.validation.read_json tasks.client.backend tasks.client.cluster
    tasks.client.cluster_aio tasks.client.dependants tasks.client.futures tasks.client.inputs tasks.client.loan
    tasks.client.printing tasks.client.signatures tasks.direct.remove_endpoint tasks.interrupt tasks.options
    tasks.revocation tasks.router tasks.running tasks.shared_files tasks.shipping.globals.changes
    tasks.shipping.globals.binding tasks.shipping.globals.contents tasks.shipping.globals.tensors
    tasks.shipping.pickling.caches tasks.shipping.pickling.value_types.has_identity
    tasks.shipping.globals.lifetimes tasks.shipping.globals.merging tasks.shipping.globals.untracked._refers_to
    tasks.shipping.payload.load_exception tasks.shipping.payload.outcome tasks.shipping.pickling.markers._State
    tasks.shipping.program tasks.shipping.script tasks.shipping.selection tasks.shipping.setup.applying
    tasks.shipping.setup.module_reach tasks.shipping.setup.module_reading tasks.shipping.setup.module_values
    tasks.shipping.setup.own_modules.known tasks.shipping.setup.ownership.data_flow
    tasks.shipping.setup.ownership.holding tasks.shipping.setup.ownership.outside tasks.shipping.setup.ownership.places
    tasks.shipping.setup.ownership.rules tasks.shipping.setup.ownership.tables tasks.shipping.setup.ownership.writers
    tasks.shipping.setup.preparation tasks.shipping.setup.replay_plan tasks.shipping.setup.scope
    tasks.shipping.setup.top_level tasks.shipping.together tasks.worker.custody tasks.worker.inbox tasks.worker.loans
    tasks.worker.outbox tasks.worker.output tasks.worker.runner_process.RunnerReply tasks.worker.spares
    tasks.worker.spawned tasks.worker.spawner
    transport.cached_reads
    """
)
"""The places whose records and functions never leave their process."""

PICKLING = _paths(
    "actors adapters.shared adapters.systems api apps executor joblib jobs mapreduce services "
    "streams.groups.member tasks"
)
"""The places that hand functions and classes of zcluster to a pickler."""
