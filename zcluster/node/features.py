"""The features of a replica: the services in its state machine, and their leader-only work (`LeaderDuty`).

Every cluster has the key-value store. To add a feature, write a package with a module that defines `FEATURE`, and add
that module's name to `MODULES`. Modules are named rather than imported here, because each of them imports
this one. Nodes, backups, restores and recovery all build their machines with `machine_for`.
"""

from collections.abc import Callable, Sequence
from importlib import import_module
from typing import Any, Final, NamedTuple

from zcluster.config import Settings
from zcluster.machines.api import Machine
from zcluster.machines.host import ClusterMachine
from zcluster.machines.kv.state import limits_of
from zcluster.machines.kv.store import KvStore
from zcluster.machines.service import Service
from zcluster.node.duty import LeaderDuty
from zcluster.node.kv.duties import store_duties
from zcluster.node.kv.quota import QuotaOf

MODULES: Final[list[str]] = ["zcluster.node.streams.feature"]
"""The modules that define a `FEATURE`, one line each. Append only: the order is part of the state hash."""


class Feature[S: Service](NamedTuple):
    """The factories of a service and of its `LeaderDuty` objects. Both factories get the cluster's settings."""

    new_service: Callable[[Settings], S]
    new_duties: Callable[[S, Settings], Sequence[LeaderDuty[S]]] = lambda service, settings: ()


def _features() -> list[Feature[Any]]:
    return [import_module(name).FEATURE for name in MODULES]


def machine_for(settings: Settings) -> ClusterMachine:
    """Build an empty machine with all registered services and the limits in `settings`.

    To apply the log of an existing cluster, pass its `initial_settings`.
    """
    others = [feature.new_service(settings) for feature in _features()]
    limits = limits_of(settings)
    return ClusterMachine(settings.key_bytes_max, settings.value_bytes_max, settings.sessions_max, limits, others)


def duties_for(machine: Machine, settings: Settings, default_quota: QuotaOf) -> list[LeaderDuty[Any]]:
    """Build the `LeaderDuty` objects of the machine's services. `default_quota` applies if `settings` has no quota."""
    if not machine.services:
        return []
    store, *others = machine.services.values()
    assert isinstance(store, KvStore)
    duties: list[LeaderDuty[Any]] = [*store_duties(store, settings.watchers_max, default_quota)]
    for feature, service in zip(_features(), others, strict=False):  # a simulated machine may host the store alone
        duties += feature.new_duties(service, settings)
    for duty in duties:
        duty.configure(settings)
    return duties
