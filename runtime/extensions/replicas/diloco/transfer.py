"""A joining group fetches the outer state while the others keep training.

The outer step is elementwise, so the state need not be frozen.  A donor copies one piece at a
time and says which exchange it is of.  The joining group takes part in every exchange with weight
zero, and applies the later sums to each piece itself.
"""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import Future
from functools import partial
from itertools import count

import msgspec
import torch

from ftrain.comms.errors import FleetLeftError, PeerLostError
from ftrain.comms.fleet.state_fetch import Fetcher, Found
from ftrain.comms.fleet.state_snapshot import Snapshot
from ftrain.runtime.extensions.replicas.diloco.exchange import Exchanger, in_background
from ftrain.runtime.extensions.replicas.diloco.protocol.rounds import Header, Purpose, Record
from ftrain.runtime.extensions.replicas.healing import Healing

_PIECE = 1 << 22  # elements
_SILENCE_S = 10.0  # of a donor, before the next one is asked
_UNREACHABLE_S = 60.0  # of all donors, before the transfer fails
_POLL_S = 0.02
_REQUEST = re.compile(r"(\d+)/\d+/(outer|untrained|position)/(\d+)/(\d+)")

Tensors = Mapping[str, torch.Tensor]


class Donor:
    """Answers the requests of joining groups, from the state server's threads.

    ``untrained`` returns the parameters without outer state (frozen ones), or None if unavailable.
    """

    def __init__(self, exchanger: Exchanger, untrained: Callable[[], Tensors | None]) -> None:
        self._exchanger, self._untrained = exchanger, untrained
        self._position = -1, b""
        self._offers: dict[int, tuple[str, Snapshot]] = {}  # the newest one for each group

    def offer_position(self, number: int, encoded: bytes) -> None:
        """Offer step, scheduler and data position to the groups admitted in round ``number``."""
        self._position = number, encoded

    def keep_only(self, groups: Collection[int]) -> None:
        """Free the copies made for other groups than these."""
        for group in {*self._offers} - {*groups}:
            self._offers.pop(group, None)

    def find(self, name: str) -> Snapshot | None:
        """What a request names; a repeated request gets the same copy."""
        if (request := _REQUEST.fullmatch(name)) is None:
            return None
        group, kind, first, second = int(request[1]), request[2], int(request[3]), int(request[4])
        if kind == "position":
            number, encoded = self._position
            return Snapshot({}, 0, small=encoded) if number == first else None
        if (untrained := self._untrained()) is None and kind == "untrained":
            return None
        offer = self._offers.pop(group, None)
        if offer is None or offer[0] != name:
            make = self._outer if kind == "outer" else partial(_parameters, untrained or {})
            offer = name, make(first, second)
        self._offers[group] = offer
        return offer[1]

    def _outer(self, index: int, start: int) -> Snapshot:
        record, weights, momentum = self._exchanger.copy(index, slice(start, start + _PIECE))
        piece = {"weights": weights, "momentum": momentum}
        return Snapshot(piece, record.count, small=record.history.encode())


def _parameters(tensors: Tensors, start: int, stop: int) -> Snapshot:
    chosen = list(tensors.items())[start:stop]  # copied: an EMA model keeps changing
    return Snapshot({name: one.to("cpu", copy=True) for name, one in chosen}, 0)


class Joiner:
    """Gets the fleet's state.  All methods raise FleetLeftError if this group has to restart."""

    def __init__(self, exchanger: Exchanger, stopping: Callable[[], bool]) -> None:
        self._exchanger, self._stopping = exchanger, stopping
        self._connection = exchanger.connection
        self._fleet, self._outer = self._connection.fleet, exchanger.outer
        self._requests = count(time.time_ns())  # no request repeats one of an earlier process
        self._following: Future[Record] | None = None
        self._complete = False  # on all ranks of this group
        self._lock = threading.Lock()  # of what follows
        self._histories: dict[int, str] = {}  # of the exchanges seen, by count
        self._filled = [0] * len(self._outer.fragments)  # leading elements that are up to date
        self._fetching = -1  # the fragment whose next piece is on its way
        self._missed: list[tuple[Record, torch.Tensor]] = []  # sums for that piece

    def find_fleet(self, own: int) -> tuple[Record, bool] | None:
        """What :meth:`Exchanger.announce` offers.  None: all groups are new, and this one has the
        newest state, by the measure ``own``."""
        fleet = self._fleet
        while True:
            self._check()
            view, places = fleet.ring

            def goes_on(view: int = view) -> bool:
                self._check()
                return fleet.view == view

            healing = Healing(fleet.access, places, fleet.next_number(), fleet.check_members)
            try:
                found = healing.find(own, goes_on=goes_on)
            except FleetLeftError:
                raise
            except PeerLostError:  # the members changed, or are still in the previous round
                continue
            if found is None:
                return None
            record, forming = msgspec.json.decode(found, type=tuple[Record, bool])
            self._connection.server.came(-1)  # its outer state is about to be overwritten
            self._exchanger.record, self._histories[record.count] = record, record.history
            return record, forming

    def follow(self, *, forming: bool) -> None:
        """From now on take part in the exchanges, so that nobody waits for this group."""
        self._outer.outgoing.zero_()
        # Resuming groups stand at different steps, so their roll call can admit nobody.
        skipped = self._fleet.next_number() if forming else -1
        self._following = in_background(lambda: self._follow(skipped), self._connection.close)

    def fetch_outer(self) -> None:
        """Fetch the blocks of the outer state that differ from this rank's."""
        for index, fragment in enumerate(self._outer.fragments):
            while self._filled[index] < fragment.count:
                self._fetch_piece(index)

    def fetch_untrained(self, tensors: Tensors) -> None:
        """Fetch the parameters without outer state, as far as they differ."""
        batch: dict[str, torch.Tensor] = {}
        for stop, (name, tensor) in enumerate(tensors.items(), start=1):
            batch[name] = tensor
            if stop == len(tensors) or sum(one.numel() for one in batch.values()) >= _PIECE:
                self._fetch(f"untrained/{stop - len(batch)}/{stop}", batch)
                batch = {}

    def fetch_position(self, number: int) -> bytes:
        """Wait for :meth:`Donor.offer_position`."""
        return self._fetch(f"position/{number}/0", {}).small

    def wait_for_ranks(self) -> None:
        """Return when all ranks of this group have fetched their state."""
        formation = self._connection.formation
        formation.count("fetched", 1)
        self._wait(lambda: formation.count("fetched") >= self._connection.place.ranks)
        self._complete = True

    def wait_for_admission(self) -> Record:
        """The exchange after whose merge this group trains."""
        assert self._following is not None
        self._wait(self._following.done)
        return self._following.result()

    def _follow(self, skipped: int) -> Record:
        formation, outer = self._connection.formation, self._outer

        def ready(number: int) -> bool:  # the same answer on all ranks
            own = self._complete and number != skipped
            return formation.first_value(f"ready{number}", str(own)) == str(True)

        while True:
            record = self._exchanger.run(Header(Purpose.FOLLOW), ready)
            with self._lock:
                index, total = record.fragment, outer.total(record.fragment)
                end = self._filled[index]
                outer.step(record, outer.weights[index], outer.momentum[index], total[:end])
                if index == self._fetching and record.weight:
                    self._missed.append((record, total[end : end + _PIECE].clone()))
                self._histories[record.count] = record.history
            if self._connection.place.group in record.admitted:
                return record

    def _fetch_piece(self, index: int) -> None:
        outer, start = self._outer, self._filled[index]
        span = slice(start, start + _PIECE)
        weights, momentum = outer.weights[index][span], outer.momentum[index][span]
        with self._lock:
            self._fetching, oldest = index, max(self._histories)
        piece = {"weights": weights, "momentum": momentum}
        found = self._fetch(f"outer/{index}/{start}", piece, oldest)
        self._wait(lambda: found.revision in self._histories or self._following is None)
        with self._lock:
            if self._histories.get(found.revision) != found.small.decode():
                raise FleetLeftError("the fleet's outer state was replaced during its transfer")
            for record, total in self._missed:
                if record.count > found.revision:
                    outer.step(record, weights, momentum, total)
            self._filled[index] += len(weights)
            self._fetching, self._missed = -1, []

    def _fetch(self, what: str, tensors: Tensors, oldest: int = 0) -> Found:
        """Fill ``tensors`` from the next donor that offers revision ``oldest`` or a later one."""
        fleet, reached_s = self._fleet, time.monotonic()
        stateless: set[int] = set()
        while True:
            self._check()
            others = [place for place in fleet.ring[1] if place.node != fleet.peer]
            if all(place.node in stateless for place in others):
                raise FleetLeftError("all replica groups that had the fleet's state are gone")
            request, fetcher = next(self._requests), Fetcher(fleet.access, _SILENCE_S)
            donor = others[request % len(others)]
            name = f"{self._connection.place.group}/{request}/{what}"
            try:
                found = fetcher.look(donor.state, name)
                if found.digest and found.revision >= oldest:
                    fetcher.everything([found], name, Snapshot(tensors, -1))
                    return found
                if found.new:
                    stateless.add(donor.node)
                else:
                    reached_s = time.monotonic()
            except OSError as error:
                if time.monotonic() - reached_s > _UNREACHABLE_S:
                    raise FleetLeftError(f"the fleet's state can't be fetched: {error}") from None
            finally:
                self._connection.fetched_bytes += sum(fetcher.received.values())
            time.sleep(_POLL_S)  # the state server does not notify

    def _wait(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self._check()
            time.sleep(_POLL_S / 4)  # a stop request has no event to wait for

    def _check(self) -> None:
        if self._following is not None and self._following.done():
            self._following.result()
        self._fleet.raise_if_over()
        if self._stopping():
            raise FleetLeftError("this replica group was stopped while it joined the fleet")
