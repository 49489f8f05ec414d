"""Enable the fence (`system.fence`) for one test, including for clients that were connected before the test."""

from __future__ import annotations

import functools
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

import pytest

from zcluster.client.kv.cluster import ClusterBackend
from zcluster.client.kv.cluster_aio import AsyncClusterBackend
from zcluster.system import fence
from zcluster.tasks.client.cluster import ClusterTaskBackend

_GATES: Final = (
    (ClusterBackend, "_connected", "spec"),
    (AsyncClusterBackend, "_connected", "spec"),
    (ClusterTaskBackend, "open", "spec"),
    (ClusterTaskBackend, "submit", "spec"),
)
"""(class, method, attribute that names its cluster). Every client call passes through one of these methods. They are
patched here, so that the check costs nothing outside tests.
"""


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

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(fence.VARIABLE, str(began_ns))
        patch.setattr(fence, "in_process", str(began_ns))
        for kind, name, spec_attribute in _GATES:
            patch.setattr(kind, name, guard(getattr(kind, name), spec_attribute))
        yield


def warn_of_imports(began_ns: int) -> None:
    """Warn about older clusters that were opened during collection, before it was known which fixtures tests use."""
    for directory in sorted(fence.reached):
        if fence.existed_before(directory, began_ns):
            text = (
                f"zcluster: your own cluster in {directory} was opened while the tests were being imported, so any "
                "writes made during the imports went to it. Connect when the client is first needed instead"
            )
            warnings.warn(pytest.PytestWarning(text), stacklevel=1)
