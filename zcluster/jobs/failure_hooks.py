"""A released import path of `zcluster.jobs.workflow.failure_hooks`."""

from zcluster.jobs.workflow.failure_hooks import on_failure

__all__ = ["on_failure"]
