"""Stored pickles name this module: a `PipelineResult` in a `Dict`, for example."""

from zcluster.client.kv.pipeline import AsyncPipeline, Pipeline, PipelineResult

__all__ = ["AsyncPipeline", "Pipeline", "PipelineResult"]
