"""The registration of the streams with a replica; see `node.features`."""

from typing import Final

from zcluster.config import Settings
from zcluster.machines.streams.service import Streams
from zcluster.node.duty import LeaderDuty
from zcluster.node.features import Feature
from zcluster.node.streams.fetches import Fetches
from zcluster.node.streams.upkeep import Upkeep, limits_of


def _duties(service: Streams, settings: Settings) -> list[LeaderDuty[Streams]]:
    return [Upkeep(service, limits_of(settings)), Fetches(service, settings.watchers_max)]


FEATURE: Final = Feature(lambda settings: Streams(), _duties)
