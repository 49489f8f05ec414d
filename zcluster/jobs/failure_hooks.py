"""An alias of `zcluster.jobs.workflow.failure_hooks`, kept for programs and pickles that name this path."""

from zcluster.jobs.workflow.failure_hooks import on_failure

__all__ = ["on_failure"]
