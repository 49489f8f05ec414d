"""How each setting of an existing cluster changes, and which changes are refused. Pure.

Each setting's `config.Rules` put it into exactly one of AT_ONCE, BY_RESTART, BY_SCALING, WHILE_STOPPED and NEVER.
"""

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from zcluster import config
from zcluster.config import RULES, ClusterSpec
from zcluster.errors import Conflict, InvalidInput

BY_RESTART: Final = {name: tuple(rules.restarts) for name, rules in RULES.items() if rules.restarts}
BY_SCALING: Final = frozenset(name for name, rules in RULES.items() if rules.scales)
WHILE_STOPPED: Final = {name: rules.while_stopped for name, rules in RULES.items() if rules.while_stopped}
NEVER: Final = {name: rules.never for name, rules in RULES.items() if rules.never}
AT_ONCE: Final = frozenset(RULES).difference(BY_RESTART, BY_SCALING, WHILE_STOPPED, NEVER)
"""Running processes follow these. The leader writes those that decide results into the log."""
ONLY_RAISED: Final = frozenset(name for name, rules in RULES.items() if rules.only_raised)


def with_changes(spec: ClusterSpec, given: Mapping[str, Any]) -> ClusterSpec:
    """Return a cluster's description with new values of settings.

    Raises:
        InvalidInput: A value is invalid, alone or together with the other settings.
        Conflict: A limit that can only be raised would be lowered.
    """
    settings = config.make_settings(**{**msgspec.structs.asdict(spec.settings), **given})
    if given.get("preferred_leader"):
        check_preferred(settings, spec.nodes)
    for name in sorted(ONLY_RAISED):
        current, asked = getattr(spec.settings, name), getattr(settings, name)
        if asked < current:
            raise Conflict(
                f"{name} is {current}, not {asked}, and can only be raised: stored data and running programs may "
                f"rely on it. Keep {current}, or create another cluster with the lower value"
            )
    return spec.with_settings(settings)


def check_preferred(settings: config.Settings, nodes: tuple[config.NodeSpec, ...]) -> None:
    """Raise `InvalidInput` if the preferred leader is not one of the nodes."""
    names = [node.name for node in nodes]
    if settings.preferred_leader and settings.preferred_leader not in names:
        raise InvalidInput(
            f"preferred_leader is {settings.preferred_leader}, but the nodes are {', '.join(names)}; "
            "choose one of them, or '' for none"
        )
