"""Replica groups that come and go: who is in, and what becomes of what they do together."""

from ftrain.comms import wire
from ftrain.comms.fleet.protocol import messages

wire.register_module(messages)
