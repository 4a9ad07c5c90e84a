"""In-memory copies owned by a process that outlives the ranks."""

from __future__ import annotations

from ftrain.checkpoint.protocol import tree_vote
from ftrain.comms import wire
from ftrain.snapshot.protocol import messages, protection, rescue, schedule

wire.register(*messages.MESSAGES, *protection.MESSAGES, *tree_vote.MESSAGES, *rescue.MESSAGES)
wire.register(*schedule.MESSAGES)
