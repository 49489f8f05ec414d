"""An alias of `zcluster.client.kv.pipeline`, kept for programs that import this path."""

from zcluster.client.kv.pipeline import AsyncPipeline, Pipeline, PipelineResult

__all__ = ["AsyncPipeline", "Pipeline", "PipelineResult"]
