"""The cluster that `connect()` and the command use if they are given no name, and the variables that choose it.

    process                      data, named actors, services                          tasks, unnamed actors
    a program                    $ZCLUSTER_DIRECTORY, $ZCLUSTER_NAME or "default"      the same
    a task of a port             as in the program                                     the same
    a task of a named cluster    that cluster                                          the same
    a task of a private pool     the program's choice, or else the pool's cluster      the pool's cluster
    a task that has set a name   that name                                             the same

Only the environment holds the choice, so it also applies in the processes that a task starts. A runner records in
TASK_VARIABLE what it has put into the other two variables, which tells them from values that a task has set.

Every runner imports this module, so it must not import `config`.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from zcluster.host.guest.unfaked import os

DIRECTORY_VARIABLE: Final = "ZCLUSTER_DIRECTORY"
NAME_VARIABLE: Final = "ZCLUSTER_NAME"
TASK_VARIABLE: Final = "ZCLUSTER_TASK"
"""Holds "pool:DIRECTORY:NAME" or "cluster:DIRECTORY:NAME"."""
CLUSTER_VARIABLES: Final = (DIRECTORY_VARIABLE, NAME_VARIABLE, TASK_VARIABLE)
POOL_MARK: Final = "run/pool"
"""The file that marks the private cluster of a pool; see `system.pool_clusters`."""


class DefaultCluster(NamedTuple):
    """The choice that the variables make.

    Attributes:
        named: a cluster's name or path, or an adapter's address. Empty if the variables name none.
        pool: in a task of a private pool, the directory of the pool's cluster.
    """

    named: str
    pool: str = ""

    @property
    def name(self) -> str:
        """The cluster or address that holds the data, in the form that `connect` takes."""
        return self.named or self.pool or "default"


def default_cluster(variables: Mapping[str, str] | None = None) -> DefaultCluster:
    """Return the choice that these variables make, by default those of this process."""
    directory, name, task = ((os.environ if variables is None else variables).get(one, "") for one in CLUSTER_VARIABLES)
    if not directory:
        return DefaultCluster(name)
    kind, _, given = task.partition(":")
    if given.startswith(f"{directory}:"):
        if name and given != f"{directory}:{name}":
            return DefaultCluster(name)
        if kind == "pool":
            return DefaultCluster(name, directory)
    return DefaultCluster(directory if os.sep in directory else os.path.abspath(directory))


def is_pool(directory: str) -> bool:
    """Return whether a directory holds the private cluster of a pool."""
    return os.path.exists(f"{directory}/{POOL_MARK}")


def enter_cluster(directory: str, name: str) -> None:
    """Set the variables for the tasks of a named cluster."""
    _set_variables(directory, name, "cluster")


def enter_pool(directory: str, program_variables: Mapping[str, str]) -> None:
    """Set the variables for the tasks of a private pool."""
    _set_variables(directory, default_cluster(program_variables).named, "pool")


def _set_variables(directory: str, name: str, kind: str) -> None:
    os.environ.update(zip(CLUSTER_VARIABLES, (directory, name, f"{kind}:{directory}:{name}"), strict=True))
    if not name:
        del os.environ[NAME_VARIABLE]
