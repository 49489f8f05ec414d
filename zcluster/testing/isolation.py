"""Make a test's cluster the default, and warn of older clusters that imports have reached."""

from __future__ import annotations

import warnings
from contextlib import ExitStack
from typing import TYPE_CHECKING

from zcluster.system import fence

if TYPE_CHECKING:
    from zcluster.testing.cluster import ClusterUnderTest


def as_default(cluster: ClusterUnderTest) -> ExitStack:
    """Make a cluster the default of `connect()`, commands and children, for a `with` block."""
    from zcluster.testing.clients import environment

    names = {"ZCLUSTER_DIRECTORY": None, "ZCLUSTER_NAME": str(cluster.directory)}  # the first would win
    return fence.variables(names | environment(cluster.recording))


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
