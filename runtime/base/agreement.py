"""Small decisions of all ranks, made in the default process group's store.

They are no collectives of that group, because a thread of the script may use it at any moment, as
``dcp.async_save`` does.  A group of ftrain's own would cost GPU memory with NCCL, and with gloo a
connection between each two ranks, over a network that an NCCL job need not have set up.

Each rank appends its numbers to one key.  The last to arrive stores their maximum, and the last to
read that deletes it.  So a decision takes about five requests from each rank.  A rank polls for the
result, because a blocking wait would lock the script's threads out of the store's connection.
"""

from __future__ import annotations

import os
import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Protocol
from weakref import WeakKeyDictionary

import msgspec
import torch
import torch.distributed as dist

from ftrain.comms.host.process import is_alive, pid_namespace, start_ticks
from ftrain.runtime.base.process_group import (
    collective_device,
    current_group,
    group_store,
    group_timeout_s,
    raise_if_aborted,
)

_LEAST = -(2**63)
_NAME = "ftrain/agreement"
_POLL_S_PER_RANK = 50e-6  # all ranks together then send at most 20,000 requests a second
_POLL_S_MAX = 0.05  # unless the number of ranks needs more
_POLL_SHARE = 0.1  # of the time waited so far
_LOOK_FOR_DEAD_S = 0.2

Decision = Callable[[], list[int]]  # waits for the result


class StandIn(Protocol):
    """Decides for a rank that is not connected to the others (``recovery.in_place``)."""

    @property
    def is_cut_off(self) -> bool: ...
    def agree(self, numbers: list[int], with_peers: Decision) -> list[int]: ...


stand_in: StandIn | None = None


class Agreement:
    """Small decisions of all ranks, which make the same calls in the same order.

    Like a collective, a call raises torch's ``DistError`` if a rank is lost, or has not come within
    the default group's timeout.
    """

    @property
    def lone(self) -> bool:
        """Whether there is no other rank."""
        return not dist.is_initialized() or dist.get_world_size() == 1

    @property
    def runs_ahead(self) -> bool:
        """Whether the script's collectives only wait on GPUs, so that the hosts may be apart."""
        return not self.lone and collective_device().type == "cuda"

    def share(self, numbers: list[int]) -> list[int]:
        """Rank 0's numbers, on every rank."""
        is_first = self.lone or dist.get_rank() == 0
        return self._start(numbers, numbers if is_first else [_LEAST] * len(numbers))()

    def most(self, numbers: list[int]) -> list[int]:
        """The elementwise maximum of all ranks' numbers."""
        return self._start(numbers, numbers)()

    def start_most(self, numbers: list[int]) -> Decision:
        """Begin :meth:`most`, while training goes on; the returned function waits for it."""
        return self._start(numbers, numbers, may_exit=False)

    def everyone(self, well: bool) -> bool:
        """Whether all ranks passed True."""
        return self.most([int(not well)]) == [0]

    def _start(self, own: list[int], offer: list[int], *, may_exit: bool = True) -> Decision:
        """The maximum of all ranks' ``offer``; ``own`` for a rank without peers."""
        store, ranks = group_store()
        if ranks == 1:
            return lambda: own

        def start() -> Decision:
            raise_if_aborted()  # or the ranks would agree on a state with wrong values
            if store is None:
                return _without_store(offer)
            group = current_group(dist.group.WORLD)
            if group not in _meetings:
                _meetings[group] = Meeting(store, dist.get_rank(), ranks, group_timeout_s())
            return _meetings[group].start(offer, may_exit=may_exit)

        if stand_in is None:
            return start()
        result = stand_in.agree(own, lambda: start()())
        return lambda: result


def _without_store(numbers: list[int]) -> Decision:
    """MPI's groups have no store, and leave only a collective."""
    tensor = torch.tensor(numbers, dtype=torch.int64, device=collective_device())
    dist.all_reduce(tensor, dist.ReduceOp.MAX)
    return tensor.tolist


class _Process(msgspec.Struct):
    namespace: str
    pid: int
    started_ticks: int


class Meeting:
    """One rank's decisions in one store.  All ranks create theirs together."""

    def __init__(self, store: Any, rank: int, ranks: int, timeout_s: float) -> None:
        self._store, self._rank, self._ranks, self._timeout_s = store, rank, ranks, timeout_s
        self._decisions = 0
        self._own = _Process(pid_namespace(), os.getpid(), start_ticks(os.getpid()))
        self._neighbours: dict[int, _Process] = {}
        self._name = ""  # until the ranks have met, a wait can't look for dead ones
        self._name = self._offer_name() if rank == 0 else self._take_name()

    # ---- the meeting's name, which is new because torchrun's store keeps earlier starts' keys

    def _offer_name(self) -> str:
        store, name = self._store, f"{_NAME}/{secrets.token_hex(8)}"
        store.set(f"{name}/process/0", msgspec.json.encode(self._own))
        store.set(_NAME, name)
        self._wait(lambda: store.add(f"{name}/joined", 0) >= self._ranks - 1)
        store.set(f"{name}/open", "1")
        return name

    def _take_name(self) -> str:
        """A name is of an earlier start if it has no place left, or if it is replaced unopened."""
        store, name, has_place = self._store, "", False

        def is_open() -> bool:
            nonlocal name, has_place
            if has_place and store.check([f"{name}/open"]):
                return True
            if store.check([_NAME]) and (offered := store.get(_NAME).decode()) != name:
                name = offered
                store.set(f"{name}/process/{self._rank}", msgspec.json.encode(self._own))
                has_place = store.add(f"{name}/joined", 1) < self._ranks
            return False

        self._wait(is_open)
        return name

    # ---- a decision

    def start(self, numbers: list[int], *, may_exit: bool) -> Decision:
        """Offer ``numbers``; the returned function waits for the maximum of all ranks' offers.

        ``may_exit``: rank 0 also waits until all ranks have that, because it may host the store.
        """
        self._decisions += 1
        store, key = self._store, f"{self._name}/{self._decisions}"
        numbers = list(map(int, numbers))  # a bool passes for an int, but not in JSON
        # With the rank, because FileStore's append takes an equal value for its own.
        store.append(f"{key}/offers", msgspec.json.encode([self._rank, numbers]) + b"\n")
        if store.add(f"{key}/offered", 1) == self._ranks:
            lines = store.get(f"{key}/offers").splitlines()
            offers = (msgspec.json.decode(line)[1] for line in lines)
            store.set(key, msgspec.json.encode([max(one) for one in zip(*offers, strict=True)]))

        def result() -> list[int]:
            self._wait(lambda: store.check([key]))
            most = msgspec.json.decode(store.get(key), type=list[int])
            if store.add(f"{key}/read", 1) == self._ranks:
                with suppress(RuntimeError):  # rank 0 leaves once the last of these is gone
                    for done in (f"{key}/offers", f"{key}/offered", f"{key}/read", key):
                        store.delete_key(done)
            elif may_exit and self._rank == 0:
                self._wait(lambda: not store.check([key]), ranks_may_end=True)
            return most

        return result

    def _wait(self, is_done: Callable[[], bool], *, ranks_may_end: bool = False) -> None:
        """Poll ``is_done``.  ``ranks_may_end``: those that have their result are free to exit."""
        began_s = looked_s = time.monotonic()
        while not is_done():
            now_s = time.monotonic()
            if not ranks_may_end and now_s - looked_s > _LOOK_FOR_DEAD_S:
                looked_s = now_s
                if (dead := self._dead_rank()) is not None and not is_done():
                    raise dist.DistStoreError(f"rank {dead} has ended while others wait for it")
            if stand_in is not None and stand_in.is_cut_off:
                raise dist.DistStoreError("the process group was aborted")
            if now_s - began_s > self._timeout_s:
                raise dist.DistStoreError(
                    f"not all ranks have come to this point within {self._timeout_s:g} s, the "
                    "process group's timeout: see the other ranks' logs"
                )
            pause_s = min((now_s - began_s) * _POLL_SHARE, _POLL_S_MAX)
            # The store's own wait would hold its connection, and can't be interrupted.
            time.sleep(max(pause_s, self._ranks * _POLL_S_PER_RANK))

    def _dead_rank(self) -> int | None:
        """A neighbour on this host whose process has ended.  A store does not tell of that.

        The rank that finds one fails, so its other neighbour finds that, and so on.
        """
        for rank in (self._rank - 1, self._rank + 1):
            if not (self._name and 0 <= rank < self._ranks):
                continue
            if rank not in self._neighbours:
                content = self._store.get(f"{self._name}/process/{rank}")
                self._neighbours[rank] = msgspec.json.decode(content, type=_Process)
            other = self._neighbours[rank]
            is_here = other.namespace == self._own.namespace
            if is_here and not is_alive(other.pid, other.started_ticks):
                return rank
        return None


_meetings: WeakKeyDictionary[Any, Meeting] = WeakKeyDictionary()  # by process group
