"""A pytest plugin: with ZCLUSTER_TEST_SKIPS=fail, as in CI, a skipped test fails.

CI installs everything that the tests need except Ray, so any other skip means that a promise
went unchecked.
"""

from __future__ import annotations

import os
import sys

import pytest

from zcluster.host import platform

LINUX_ONLY = "portable mode has no"
ALLOWED_REASONS = ("ray is not installed", LINUX_ONLY)


needs_proc = pytest.mark.skipif(sys.platform != "linux", reason=f"{LINUX_ONLY} /proc on this system")
"""Marks a test that asks Linux for something that psutil does not tell. It runs in both modes there."""
needs_full_device = pytest.mark.skipif(sys.platform != "linux", reason=f"{LINUX_ONLY} /dev/full on this system")
"""Marks a test that takes /dev/full for a full disk."""


def linux_only(facility: str) -> pytest.MarkDecorator:
    """Mark a test whose subject exists only in Linux mode."""
    return pytest.mark.skipif(platform.PORTABLE, reason=f"{LINUX_ONLY} {facility}")


def fail_if_skipped(report):
    if report.skipped and os.environ.get("ZCLUSTER_TEST_SKIPS") == "fail":
        reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else str(report.longrepr)
        if not any(allowed in reason for allowed in ALLOWED_REASONS):
            report.outcome = "failed"
            report.longrepr = f"{reason}; with ZCLUSTER_TEST_SKIPS=fail no test may be skipped"
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    return fail_if_skipped((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
    return fail_if_skipped((yield))
