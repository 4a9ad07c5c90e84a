"""For warm images: work that every rank would repeat when it starts."""

import msgspec

from ftrain.comms.environment import RankContext

DECODER = msgspec.json.Decoder(RankContext)  # leaves the resolved type hints on the classes
