"""Make a test's cluster the default, and enable the fence (`system.fence`), also for clients from before the test."""

from __future__ import annotations

import functools
import os
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any, Final
from unittest.mock import patch

from zcluster.client.kv.cluster import ClusterBackend
from zcluster.client.kv.cluster_aio import AsyncClusterBackend
from zcluster.system import fence
from zcluster.tasks.client.cluster import ClusterTaskBackend
from zcluster.testing.clients import environment
from zcluster.testing.cluster import ClusterUnderTest

_GATES: Final = (
    (ClusterBackend, "_connected", "spec"),
    (AsyncClusterBackend, "_connected", "spec"),
    (ClusterTaskBackend, "open", "spec"),
    (ClusterTaskBackend, "submit", "spec"),
)
"""(class, method, attribute that names its cluster). Every client call passes through one of these methods. They are
patched here, so that the check costs nothing outside tests.
"""


def _set_variables(values: Mapping[str, str | None]) -> None:
    for name, value in values.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value


def _variables(values: Mapping[str, str | None]) -> ExitStack:
    """Set or remove environment variables until the returned stack closes."""
    stack = ExitStack()
    stack.callback(_set_variables, {name: os.environ.get(name) for name in values})
    _set_variables(values)
    return stack


def as_default(cluster: ClusterUnderTest) -> ExitStack:
    """Make a cluster the default of `connect()`, commands and children, for a `with` block."""
    names = {"ZCLUSTER_DIRECTORY": None, "ZCLUSTER_NAME": str(cluster.directory)}  # the first would win
    return _variables(names | environment(cluster.recording))


@contextmanager
def isolated(began_ns: int) -> Iterator[None]:
    """Refuse all use of clusters that existed before `began_ns` (wall clock) while the block runs."""
    allowed: set[str] = set()

    def guard(method: Callable[..., Any], spec_attribute: str) -> Callable[..., Any]:
        @functools.wraps(method)
        def guarded(self: Any, *arguments: Any, **options: Any) -> Any:
            __tracebackhide__ = True
            if (directory := getattr(self, spec_attribute).directory) not in allowed:
                fence.check(directory)
                allowed.add(directory)
            return method(self, *arguments, **options)

        return guarded

    with _variables({fence.VARIABLE: str(began_ns)}) as stack:
        stack.enter_context(patch.object(fence, "in_process", str(began_ns)))
        for kind, name, spec_attribute in _GATES:
            stack.enter_context(patch.object(kind, name, guard(getattr(kind, name), spec_attribute)))
        yield


def warn_of_imports(began_ns: int) -> None:
    """Warn about older clusters that were opened during collection, before it was known which fixtures tests use."""
    import pytest

    for directory in sorted(fence.reached):
        if fence.existed_before(directory, began_ns):
            text = (
                f"zcluster: your own cluster in {directory} was opened while the tests were being imported, so any "
                "writes made during the imports went to it. Connect when the client is first needed instead"
            )
            warnings.warn(pytest.PytestWarning(text), stacklevel=1)
