"""DiLoCo's state transfer: a joining group fetches the outer state while the others keep training.

The outer step is elementwise, so the state need not be frozen, nor copied as a whole:

1. The joining group *follows* the exchanges: it takes part with weight zero, and gets every sum.
2. It fetches the outer state in *pieces*.  A *donor*, which is any group that has the state, copies
   one piece at a time and says which exchange that copy includes.
3. The joining group applies the sums of all later exchanges to each piece itself.
4. When all of its ranks have everything, it asks for admission in the next exchange.  Donors offer
   their *position* (step, schedulers, data position) when they merge that exchange.

If a donor dies, the request goes to the next one.  If the joining group dies, the others lose
nothing, since it has contributed nothing.  With a fleet that has not begun to train, or a group
that has missed no exchange, there is no following: the next exchange waits for the transfer.
"""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import Future
from itertools import count

import msgspec
import torch

from ftrain.comms.errors import FleetLeftError, PeerLostError
from ftrain.comms.fleet.state_fetch import Fetcher, Found
from ftrain.comms.fleet.state_snapshot import Snapshot
from ftrain.runtime.extensions.replicas.diloco.exchange import Exchanger, in_background
from ftrain.runtime.extensions.replicas.diloco.protocol.rounds import Header, Purpose, Record
from ftrain.runtime.extensions.replicas.healing import Healing

_PIECE = 1 << 22  # elements in a piece
_SILENCE_S = 10.0  # after a donor has been silent for so long, the next one is asked
_UNREACHABLE_S = 60.0  # after no donor has answered for so long, the transfer fails
_POLL_S = 0.02  # the pause before a request is repeated
# A request's name is the joining group, a unique number, and one of these:
#   outer/FRAGMENT/START    the piece of a fragment that begins at element START
#   untrained/START/STOP    that range of the parameters without outer state
#   position/NUMBER/0       the position at the merge of the exchange with that `Record.round`
_REQUEST = re.compile(r"(\d+)/\d+/(outer|untrained|position)/(\d+)/(\d+)")

Tensors = Mapping[str, torch.Tensor]


class Donor:
    """Answers the requests of joining groups.

    ``DilocoLink`` owns it.  The state server's threads call :meth:`find`, and the training thread
    calls the rest.  ``untrained`` returns the parameters without outer state, such as frozen ones,
    or None while they are not available.
    """

    def __init__(self, exchanger: Exchanger, untrained: Callable[[], Tensors | None]) -> None:
        self._exchanger = exchanger
        self._untrained = untrained
        self._position = -1, b""  # the arguments of the newest offer_position()
        # For each joining group, its newest request's name and the copy that was made for it.
        self._offers: dict[int, tuple[str, Snapshot]] = {}

    def offer_position(self, number: int, encoded: bytes) -> None:
        """Offer the position to the groups admitted by the exchange ``number`` (``Record.round``).

        The number is 0 before the fleet's first roll call.
        """
        self._position = number, encoded

    def keep_only(self, groups: Collection[int]) -> None:
        """Free the copies that were made for any other groups than these."""
        for group in {*self._offers} - {*groups}:
            self._offers.pop(group, None)

    def find(self, name: str) -> Snapshot | None:
        """Return what the request ``name`` asks for; None if that is not available at present.

        A joining rank asks under one name first for the hashes and then for the data, so a repeated
        request gets the same copy.
        """
        request = _REQUEST.fullmatch(name)
        if request is None:
            return None
        group = int(request[1])
        kind = request[2]
        first = int(request[3])
        second = int(request[4])
        if kind == "position":
            number, encoded = self._position
            return Snapshot({}, 0, small=encoded) if number == first else None

        untrained = self._untrained()
        if untrained is None and kind == "untrained":
            return None
        offer = self._offers.pop(group, None)
        if offer is None or offer[0] != name:
            if kind == "outer":
                offer = name, self._copy_piece(first, second)
            else:
                offer = name, _copy_parameters(untrained or {}, first, second)
        self._offers[group] = offer
        return offer[1]

    def _copy_piece(self, index: int, start: int) -> Snapshot:
        """Copy a piece of fragment ``index``, labelled with its exchange's count and history."""
        record, weights, momentum = self._exchanger.copy(index, slice(start, start + _PIECE))
        piece = {"weights": weights, "momentum": momentum}
        return Snapshot(piece, record.count, small=record.history.encode())


def _copy_parameters(tensors: Tensors, start: int, stop: int) -> Snapshot:
    """Copy a range of the untrained parameters, since some keep changing, as an EMA model's do."""
    chosen = list(tensors.items())[start:stop]
    return Snapshot({name: tensor.to("cpu", copy=True) for name, tensor in chosen}, 0)


class Joiner:
    """Fetches the fleet's state for one rank of a joining group.

    ``DilocoLink.enter`` creates it, and calls its methods from the training thread.  :meth:`follow`
    adds a thread that runs the exchanges meanwhile.  The methods raise FleetLeftError if this group
    has to restart, or once ``stopping`` returns True.
    """

    def __init__(self, exchanger: Exchanger, stopping: Callable[[], bool]) -> None:
        self._exchanger = exchanger
        self._stopping = stopping
        self._connection = exchanger.connection
        self._fleet = self._connection.fleet
        self._outer = exchanger.outer
        # Requests are numbered from the clock, so that none repeats one of an earlier process.
        self._requests = count(time.time_ns())
        self._following: Future[Record] | None = None  # its result is the exchange that admits
        self._complete = False  # all ranks of this group have fetched their state

        self._lock = threading.Lock()  # guards the next four fields against the following thread
        self._histories: dict[int, str] = {}  # of the exchanges seen so far, by `Record.count`
        # For each fragment, how many leading elements are fetched, and are kept up to date.
        self._filled = [0] * len(self._outer.fragments)
        self._fetching = -1  # the fragment whose next piece is on its way; -1: none
        # The exchanges that have completed meanwhile, each with that piece of its sum.
        self._sums_meanwhile: list[tuple[Record, torch.Tensor]] = []

    def find_fleet(self, own: int) -> tuple[Record, bool] | None:
        """Return the fleet's newest record, and whether the fleet is still forming.

        The other groups offer these through :meth:`Exchanger.announce`.  The result is None if all
        groups are new and the fleet starts from this one's state.  ``own`` says how recent that
        state is, and the highest value wins.
        """
        fleet = self._fleet
        while True:
            self._check()
            view, places = fleet.ring

            def is_current(view: int = view) -> bool:
                self._check()
                return fleet.view == view

            search = Healing(fleet.access, places, fleet.next_number(), fleet.check_members)
            try:
                status = search.find(own, goes_on=is_current)
            except FleetLeftError:  # a kind of PeerLostError that another attempt can't cure
                raise
            except PeerLostError:  # the members have changed, or are still in the previous exchange
                continue
            if status is None:
                return None

            record, forming = msgspec.json.decode(status, type=tuple[Record, bool])
            # This rank's outer state is about to be overwritten, so no fleet may start from it.
            self._connection.server.set_joining_step(-1)
            self._exchanger.record = record
            self._histories[record.count] = record.history
            return record, forming

    def follow(self, *, forming: bool) -> None:
        """Take part in the exchanges in a background thread, so that no group waits for this one.

        ``forming``: the next exchange is the roll call of a fleet that resumes.  Its groups may be
        at different steps and have no common position, so this one asks for no admission in it.
        """
        self._outer.outgoing.zero_()
        not_in = self._fleet.next_number() if forming else -1
        self._following = in_background(lambda: self._follow(not_in), self._connection.close)

    def fetch_outer(self) -> None:
        """Fetch the outer weights and momentum, as far as they differ from this rank's."""
        for index, fragment in enumerate(self._outer.fragments):
            while self._filled[index] < fragment.count:
                self._fetch_piece(index)

    def fetch_untrained(self, tensors: Tensors) -> None:
        """Fetch the parameters without outer state into ``tensors``, as far as they differ."""
        # Ask for about a piece's worth at a time, since the donor copies what is asked for.
        batch: dict[str, torch.Tensor] = {}
        for stop, (name, tensor) in enumerate(tensors.items(), start=1):
            batch[name] = tensor
            if stop == len(tensors) or sum(part.numel() for part in batch.values()) >= _PIECE:
                self._fetch(f"untrained/{stop - len(batch)}/{stop}", batch)
                batch = {}

    def fetch_position(self, number: int) -> bytes:
        """Wait until a donor has called :meth:`Donor.offer_position`, and return that position."""
        return self._fetch(f"position/{number}/0", {}).small

    def wait_for_ranks(self) -> None:
        """Wait until all ranks of this group have fetched their state, which allows admission."""
        formation = self._connection.formation
        formation.count("fetched", 1)
        self._wait(lambda: formation.count("fetched") >= self._connection.place.ranks)
        self._complete = True

    def wait_for_admission(self) -> Record:
        """Wait for the exchange that admits this following group, and return its record."""
        assert self._following is not None
        self._wait(self._following.done)
        return self._following.result()

    def _follow(self, not_in: int) -> Record:
        """Run exchanges until one admits this group, and apply each sum to what is fetched so far.

        This is the following thread.  It asks for no admission in the exchange ``not_in``.
        """
        formation = self._connection.formation
        outer = self._outer

        # All ranks must give the same answer, so the first to be asked decides.
        def ready(number: int) -> bool:
            own = self._complete and number != not_in
            return formation.first_value(f"ready{number}", str(own)) == str(True)

        while True:
            record = self._exchanger.run(Header(Purpose.FOLLOW), ready)
            with self._lock:
                index = record.fragment
                total = outer.total(index)
                filled = self._filled[index]
                outer.step(record, outer.weights[index], outer.momentum[index], total[:filled])
                # The piece on its way may or may not include this exchange, so keep its sum.
                if index == self._fetching and record.weight:
                    self._sums_meanwhile.append((record, total[filled : filled + _PIECE].clone()))
                self._histories[record.count] = record.history
            if self._connection.place.group in record.admitted:
                return record

    def _fetch_piece(self, index: int) -> None:
        """Fetch the next piece of fragment ``index``, and bring it up to the newest exchange."""
        outer = self._outer
        start = self._filled[index]
        span = slice(start, start + _PIECE)
        weights = outer.weights[index][span]
        momentum = outer.momentum[index][span]
        # Sums are kept for this piece only from here on, so the copy must include all earlier ones.
        with self._lock:
            self._fetching = index
            oldest = max(self._histories)
        piece = {"weights": weights, "momentum": momentum}
        answer = self._fetch(f"outer/{index}/{start}", piece, oldest)

        # The donor may have completed an exchange before this rank.  Wait for that exchange, or the
        # following thread would apply it to the piece a second time.
        self._wait(lambda: answer.revision in self._histories or self._following is None)
        with self._lock:
            if self._histories.get(answer.revision) != answer.small.decode():
                raise FleetLeftError("the fleet's outer state was replaced during its transfer")
            for record, total in self._sums_meanwhile:
                if record.count > answer.revision:
                    outer.step(record, weights, momentum, total)
            self._filled[index] += len(weights)
            self._fetching = -1
            self._sums_meanwhile = []

    def _fetch(self, what: str, tensors: Tensors, oldest: int = 0) -> Found:
        """Ask the other groups in turn for ``what``, until one of them has filled ``tensors``.

        Returns that donor's answer.  Its revision, which for a piece is the count of exchanges that
        it includes, is at least ``oldest``.
        """
        fleet = self._fleet
        answered_s = time.monotonic()  # when a group that has the state last answered
        stateless: set[int] = set()  # peers that are joining themselves
        while True:
            self._check()
            others = [place for place in fleet.ring[1] if place.node != fleet.peer]
            if all(place.node in stateless for place in others):
                raise FleetLeftError("all replica groups that had the fleet's state are gone")

            request = next(self._requests)
            fetcher = Fetcher(fleet.access, _SILENCE_S)
            donor = others[request % len(others)]
            name = f"{self._connection.place.group}/{request}/{what}"
            try:
                answer = fetcher.look(donor.state, name)
                # An answer without a digest offers nothing.
                if answer.digest and answer.revision >= oldest:
                    fetcher.everything([answer], name, Snapshot(tensors, -1))
                    return answer
                if answer.new:
                    stateless.add(donor.node)
                else:
                    answered_s = time.monotonic()
            except OSError as error:  # which includes PeerLostError
                if time.monotonic() - answered_s > _UNREACHABLE_S:
                    raise FleetLeftError(f"the fleet's state can't be fetched: {error}") from None
            finally:
                self._connection.fetched_bytes += sum(fetcher.received.values())
            time.sleep(_POLL_S)  # the state server does not notify

    def _wait(self, condition: Callable[[], bool]) -> None:
        """Wait until ``condition`` holds, and meanwhile raise what :meth:`_check` raises."""
        while not condition():
            self._check()
            time.sleep(_POLL_S / 4)  # a stop request has no event to wait for

    def _check(self) -> None:
        """Raise if the following thread has failed, or this group was removed or asked to stop."""
        if self._following is not None and self._following.done():
            self._following.result()
        self._fleet.raise_if_over()
        if self._stopping():
            raise FleetLeftError("this replica group was stopped while it joined the fleet")
