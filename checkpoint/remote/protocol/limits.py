"""How patient, how fast and with how many threads an object store is used."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The defaults suit a store across a data centre's network."""

    connect_timeout_s: float = 10.0
    request_timeout_s: float = 30.0  # to send a request, or without a byte of the response
    attempts: int = 6  # of each operation
    pause_s: float = 0.5  # before the second attempt, doubled for each further one
    pause_s_max: float = 15.0
    bytes_per_s: float = 0.0  # cap of uploads; 0: none
    threads: int = 32  # requests at a time; 100 GB in 120 s then needs 26 MB/s of each
    object_bytes_max: int = 8 << 30  # in a bucket; a failed upload repeats at most so much
    starvation_s: float = 5.0  # a worker that gets almost no CPU for so long gets normal priority
