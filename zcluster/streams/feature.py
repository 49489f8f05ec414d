"""The registration of the streams with a replica; see `node.features`."""

from __future__ import annotations

from typing import Final

from zcluster.config import Settings
from zcluster.node.duty import LeaderDuty
from zcluster.node.features import Feature
from zcluster.streams.fetches import Fetches
from zcluster.streams.operations import Limits
from zcluster.streams.service import Streams
from zcluster.streams.upkeep import Upkeep


def _duties(service: Streams, settings: Settings) -> list[LeaderDuty[Streams]]:
    limits = Limits(settings.streams_max, settings.streams_bytes_max, settings.stream_segment_bytes)
    return [Upkeep(service, limits), Fetches(service, settings.watchers_max)]


FEATURE: Final = Feature(lambda settings: Streams(), _duties)
