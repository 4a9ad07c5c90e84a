"""Collectives and shared state among replica groups that join, leave and fail."""

from ftrain.comms.fleet.collectives import all_gather, all_reduce, broadcast, reduce_scatter
from ftrain.comms.fleet.fleet import Fleet
from ftrain.comms.fleet.operations import FleetHandle
from ftrain.comms.fleet.ring.arithmetic import Reduction
from ftrain.comms.fleet.ring.quantise import Quantisation, Scheme
from ftrain.comms.fleet.shared_state import Role, Serving, Synchronised, fetch, serve, synchronise
from ftrain.comms.fleet.standalone import run_coordinator

__all__ = [
    "Fleet",
    "FleetHandle",
    "Quantisation",
    "Reduction",
    "Role",
    "Scheme",
    "Serving",
    "Synchronised",
    "all_gather",
    "all_reduce",
    "broadcast",
    "fetch",
    "reduce_scatter",
    "run_coordinator",
    "serve",
    "synchronise",
]
