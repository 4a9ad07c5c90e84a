"""How a supervisor passes a cloud's notice on: to its agent, and to the coordinator."""

from __future__ import annotations

import signal

from ftrain.comms import wire
from ftrain.recovery.protocol.membership.drain import NOTICE_SIGNAL
from ftrain.recovery.protocol.membership.drain import Preemption as Preemption

PREEMPTION_SIGNAL = signal.Signals[NOTICE_SIGNAL]

wire.register(Preemption)
