"""Applies a changed setting to the `ClusterSpec` of a running cluster. Pure.

While the cluster runs, only the supervisor writes `cluster.json`, and only the supervisor starts processes. So one
atomic write can record both the new value and the processes that still use the old value. `admin.settings` restarts
those processes.
"""

from collections.abc import Iterable
from typing import Any

import msgspec

from zcluster.config import ClusterSpec, DueRestart
from zcluster.errors import Conflict
from zcluster.supervisor.children import Child
from zcluster.system.setting_changes import AT_ONCE, BY_RESTART, with_changes


def with_setting(spec: ClusterSpec, setting: str, value: Any, children: Iterable[Child]) -> ClusterSpec:
    """Return the spec with the new value, and with the list of processes that must be restarted.

    Raises:
        InvalidInput: The value is out of range, or contradicts another setting.
        Conflict: A running cluster cannot make this change.
    """
    if setting not in AT_ONCE and setting not in BY_RESTART:
        raise Conflict(f"the supervisor cannot change the setting {setting!r} of a running cluster")
    changed = with_changes(spec, {setting: value})
    if changed.settings == spec.settings:
        return spec
    due = []
    for child in children:
        if child.process is None:
            continue
        pid = child.process.pid
        due += [earlier for earlier in spec.due_restarts if (earlier.process, earlier.pid) == (child.name, pid)]
        if child.kind in BY_RESTART.get(setting, ()):
            due.append(DueRestart(child.name, pid, setting))
    return msgspec.structs.replace(changed, due_restarts=tuple(dict.fromkeys(due)))
