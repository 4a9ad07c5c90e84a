"""Making the peers of a lane equal: only what differs travels, from several donors at once.

::

    exchange: what I have, where it is to be got       all get the same messages and the same plan
    fetch what I lack, from whoever has it             directly, beside the ring
    exchange: I have everything                        nobody goes on before all have said so

An exchange is an all-gather of equal-length messages among the current members; it is tried
again among the rest when one is lost, so every member gets the same messages.  Digest lists are
too long for one: they are fetched where they differ, so equal members need one message each.
Whatever goes wrong, or whoever comes in between, everything begins again with what there is then.

PCCL's shared state (Keiblinger et al., arXiv:2505.14065) is the model. ``docs/reference/fleet.md``
describes the behaviour.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from types import TracebackType

import torch

from ftrain.comms import wire
from ftrain.comms.errors import FtrainError, PeerLostError, RemoteProtocolError, StateError
from ftrain.comms.fleet.access import Access
from ftrain.comms.fleet.fleet import Fleet
from ftrain.comms.fleet.protocol.ring.ring import Kind
from ftrain.comms.fleet.protocol.shared_state import Content, Offer, Plan, Role, agree
from ftrain.comms.fleet.protocol.state_messages import StateStep, StateWord
from ftrain.comms.fleet.ring.work import Work
from ftrain.comms.fleet.state_fetch import Donor, Fetcher, Found
from ftrain.comms.fleet.state_server import StateServer
from ftrain.comms.fleet.state_snapshot import Landing, Snapshot

__all__ = ["Role", "Serving", "Synchronised", "fetch", "serve", "synchronise"]

TAG = 65535  # of all operations here
ATTEMPTS_MAX = 3  # that fail with the same members
PATIENCE_S = 10.0
_MESSAGE_BYTES = 1024
_WHY_BYTES_MAX = 300


@dataclass(frozen=True, slots=True)
class Synchronised:
    """The result of a transfer. ``members`` and ``revision`` are the same on all members.

    Args:
        bytes_received: tensor bytes fetched; 0 if this peer was up to date.
        donors: the bytes that came from each member.
        rounds: the number of attempts.
        faults: a message for each error from which the transfer recovered.
    """

    revision: int
    bytes_received: int
    bytes_sent: int
    donors: dict[int, int]
    members: tuple[int, ...]
    rounds: int = 1
    faults: tuple[str, ...] = ()


def synchronise(
    fleet: Fleet,
    tensors: Mapping[str, torch.Tensor],
    revision: int,
    *,
    role: Role = Role.ENFORCE_POPULAR,
    expect_unchanged: bool = False,
    patience_s: float = PATIENCE_S,
) -> Synchronised:
    """Make ``tensors`` identical on all members. This is a collective.

    It returns when all members have the state; do not modify the tensors until then. A voting peer
    buffers what it receives until all members have everything, which takes that much extra memory.
    A RECEIVE_ONLY peer receives in place, and its tensors are undefined after an error.

    Args:
        tensors: dense, of any dtype and device; the same keys, dtypes and shapes everywhere.
        revision: the revision of this peer's state. The newest one is elected.
        expect_unchanged: raise StateError on all members if this peer's state would change.
        patience_s: timeout for a donor that sends nothing.

    Raises:
        UsageError: the tensors can't be shared.
        StateError: the members' states are incompatible. All members raise it.
        PeerLostError: the elected state is lost or can't be fetched.
        FleetLeftError: this peer is no longer in the fleet.
        CorruptionError: a tensor does not hold what was written to it.
    """
    fleet.begin_round()
    offered: dict[str, Snapshot] = {}
    with StateServer(fleet.access, offered.get, patience_s) as server:
        landing: Landing | None = None
        fetcher = Fetcher(fleet.access, patience_s)
        attempt = rounds = 0
        while True:
            rounds += 1
            snapshot = Snapshot(tensors, revision)  # anew: what was wrong may be in the memory here
            landing = Landing(snapshot.memories, landing, in_place=role is Role.RECEIVE_ONLY)
            offered.clear()
            offered[snapshot.digest.hex()] = snapshot
            message = StateWord(
                StateStep.OFFER,
                fleet.peer,
                attempt,
                revision,
                role,
                expect_unchanged,
                server.address,
                snapshot.digest,
            )
            offers = _exchange(fleet, message)
            member = next(m for m, other in offers.items() if other.peer == fleet.peer)
            outcome = _fetch(fetcher, offers, member, snapshot, landing)
            ends = _exchange(fleet, outcome.message(message))
            if all(end.step is StateStep.DONE for end in ends.values()):
                assert outcome.plan is not None
                landing.commit(outcome.plan, member)
                return Synchronised(
                    outcome.plan.revision,
                    sum(fetcher.received.values()),
                    server.sent_bytes,
                    dict(sorted(fetcher.received.items())),
                    tuple(sorted(ends)),
                    rounds,
                    tuple(fetcher.faults),
                )
            attempt = _attempts(offers, ends)
            refused = all(end.step is StateStep.REFUSED for end in ends.values())
            if outcome.error is not None and refused:
                raise outcome.error


@dataclass(frozen=True, slots=True)
class _Outcome:
    """One peer's result of one attempt."""

    plan: Plan | None = None
    error: StateError | None = None  # the same for all
    why: str = ""  # it could not get everything

    def message(self, offer: StateWord) -> StateWord:
        step = StateStep.FAILED if self.why else StateStep.DONE
        step = StateStep.REFUSED if self.error is not None else step
        why = self.why.encode()[:_WHY_BYTES_MAX].decode(errors="ignore")
        return replace(offer, step=step, why=why)


def _fetch(
    fetcher: Fetcher,
    messages: Mapping[int, StateWord],
    member: int,
    snapshot: Snapshot,
    landing: Landing,
) -> _Outcome:
    try:
        contents = _contents(fetcher, messages, snapshot)
        offers = [
            Offer(number, message.revision, message.role, contents[message.digest], message.expects)
            for number, message in messages.items()
        ]
        try:
            plan = agree(offers)
        except StateError as error:
            return _Outcome(error=error)
        donors = {
            number: Donor(number, message.peer, message.address, message.digest.hex())
            for number, message in messages.items()
        }
        fetcher.blocks(plan, member, donors, landing)
        return _Outcome(plan)
    except (FtrainError, OSError, MemoryError, RuntimeError) as error:  # no thread to be had
        return _Outcome(why=str(error) or type(error).__name__)


def _contents(
    fetcher: Fetcher, messages: Mapping[int, StateWord], snapshot: Snapshot
) -> dict[bytes, Content]:
    """Fetch the tensor list of each digest from any member that has it."""
    found = {snapshot.digest: snapshot.content}
    error: Exception | None = None
    for number, message in messages.items():
        if message.digest in found:
            continue
        try:
            there = fetcher.content(message.address, message.digest.hex())
            if there.digest != message.digest:
                raise RemoteProtocolError(f"member {number} sent another list than it announced")
            found[message.digest] = there.content
        except (FtrainError, OSError) as caught:
            fetcher.tell(f"member {number} did not say what it has: {caught}")
            error = caught
    missing = [number for number, message in messages.items() if message.digest not in found]
    if missing:
        raise PeerLostError(f"member {missing[0]} did not say what it has: {error}")
    return found


def _attempts(offers: Mapping[int, StateWord], ends: Mapping[int, StateWord]) -> int:
    """Count the failed attempts; raises PeerLostError, on all members, after too many."""
    if set(ends) != set(offers):
        return 0  # somebody went, or came: that is reason enough
    attempt = max(offer.attempt for offer in offers.values()) + 1
    failed = {number: end.why for number, end in ends.items() if end.step is StateStep.FAILED}
    if attempt >= ATTEMPTS_MAX and failed:
        number, why = min(failed.items())
        raise PeerLostError(
            f"member {number} could not get the state in {attempt} attempts: {why}: check that the"
            " members reach each other, and that nothing changes tensors meanwhile"
        )
    return attempt


def _exchange(fleet: Fleet, message: StateWord) -> dict[int, StateWord]:
    """All members' messages, by member."""
    encoded = wire.encode(message)
    record = len(encoded).to_bytes(2, "little") + encoded
    source = memoryview(record.ljust(_MESSAGE_BYTES, b"\0"))
    target = memoryview(b"")

    def make(rank: int, ranks: int) -> Work:  # anew for every ring in which it is tried
        nonlocal target
        target = memoryview(bytearray(ranks * _MESSAGE_BYTES))
        return Work(Kind.ALL_GATHER, target.nbytes, 1, source, target)

    handle = fleet.begin(make, tag=TAG)
    handle.wait()
    messages: dict[int, StateWord] = {}
    for rank, member in enumerate(handle.members):
        data = target[rank * _MESSAGE_BYTES : (rank + 1) * _MESSAGE_BYTES]
        end = 2 + int.from_bytes(data[:2], "little")
        decoded = wire.decode(data[2:end])
        if not isinstance(decoded, StateWord):
            raise RemoteProtocolError(f"member {member} said what it may not say")
        messages[member] = decoded
    return dict(sorted(messages.items()))


# ------------------------------------------------------------------ without the fleet


class Serving:
    """State that :func:`serve` offers at ``address``.  As a context manager it closes itself."""

    def __init__(self, server: StateServer, copies: tuple[torch.Tensor, ...]) -> None:
        self._server = server
        self._copies = copies  # whose memory is served
        self.address = server.address

    @property
    def bytes_sent(self) -> int:
        """The tensor bytes sent so far."""
        return self._server.sent_bytes

    def close(self) -> None:
        """Stop offering the snapshot."""
        self._server.close()
        self._copies = ()

    def __enter__(self) -> Serving:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()


def serve(
    access: Access,
    tensors: Mapping[str, torch.Tensor],
    revision: int,
    *,
    name: str = "",
    copy: bool = True,
    patience_s: float = PATIENCE_S,
) -> Serving:
    """Offer the tensors' current values to :func:`fetch` until the result is closed.

    Args:
        access: ``fleet.access``, which holds this peer's credentials and addresses.
        copy: serve a copy, so that training can continue. Otherwise do not modify the tensors.

    Raises:
        UsageError: the tensors can't be shared.
    """
    frozen = {key: one.clone() for key, one in tensors.items()} if copy else dict(tensors)
    snapshot = Snapshot(frozen, revision)
    server = StateServer(access, {name: snapshot}.get, patience_s)
    return Serving(server, tuple(frozen.values()))


def fetch(
    access: Access,
    addresses: Iterable[str],
    tensors: Mapping[str, torch.Tensor],
    *,
    name: str = "",
    patience_s: float = PATIENCE_S,
) -> Synchronised:
    """Fetch the state that the servers at ``addresses`` offer under ``name``, in place.

    The most common state of the newest revision is fetched from all servers that have it. The
    result's ``members`` are peer numbers. The tensors are undefined after an error.

    Args:
        access: ``fleet.access``.
        addresses: each server's ``Serving.address``.

    Raises:
        UsageError: the tensors can't be shared.
        StateError: the offered states are incompatible.
        PeerLostError: no server offers the state, or a part of it can't be fetched.
    """
    fetcher = Fetcher(access, patience_s)
    snapshot = Snapshot(tensors, -1)
    me = access.identity.node
    found: dict[int, Found] = {}
    for address in addresses:
        try:
            there = fetcher.content(address, name)
            if there.peer != me:
                found.setdefault(there.peer, there)
        except (FtrainError, OSError) as error:
            fetcher.tell(f"{address} does not offer it: {error}")
    if not found:
        raise PeerLostError(f"nobody offers the state: {_all(fetcher.faults)}")
    plan = fetcher.everything(tuple(found.values()), name, snapshot)
    received = dict(sorted(fetcher.received.items()))
    return Synchronised(
        plan.revision,
        sum(received.values()),
        0,
        received,
        tuple(sorted(found)),
        faults=tuple(fetcher.faults),
    )


def _all(faults: Sequence[str]) -> str:
    return "; ".join(faults) or "no address was given"
