"""Makes a set of tensors equal on all peers of a lane, and sends only the blocks that differ.

This follows PCCL's shared state (Keiblinger et al., arXiv:2505.14065).  ``docs/reference/fleet.md``
describes the behaviour, and :mod:`.state_snapshot` defines blocks and content.

One *attempt* of :func:`synchronise` has these steps:

1. Each peer hashes its tensors, and serves them as a donor.
2. The peers all-gather their *offers*: revision, role, server address and the content's digest.
3. A content is too long for that all-gather.  So each peer fetches those whose digests differ from
   its own.  If all states are equal, nothing is fetched.
4. Each peer elects a state and plans the transfers (:mod:`.protocol.shared_state`).  They all have
   the same inputs, so they get the same plan.
5. Each peer fetches the blocks that it lacks, directly from the donors and not through the ring.
6. The peers all-gather their outcomes.  If all are done, each commits its blocks and returns.  So
   no peer goes on to change its tensors while another is still reading them.

If a member dies during an all-gather, the fleet retries that among the survivors, so they all get
the same messages.  If any peer could not get everything, all begin a new attempt with the members
and states that there are then.

:func:`serve` and :func:`fetch` do the same transfer without a collective, so the donors need not
pause.  A ``patience_s`` is a timeout, and ``Synchronised.rounds`` counts attempts.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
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

TAG = 65535  # the tag of this module's all-gathers
ATTEMPTS_MAX = 3  # failed attempts with unchanged members, after which all of them give up
PATIENCE_S = 10.0  # the default timeout for a silent connection
_RECORD_BYTES = 1024  # each member's share of an all-gather: a length, a message and padding
_LENGTH_BYTES = 2
_WHY_BYTES_MAX = 300  # a reason for a failure is cut to this, so that the message fits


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
    offered: dict[str, Snapshot] = {}  # what this peer serves, under its digest
    with StateServer(fleet.access, offered.get, patience_s) as server:
        landing: Landing | None = None
        fetcher = Fetcher(fleet.access, patience_s)
        failed_attempts = 0  # since the members last changed
        attempts = 0
        while True:
            # Each attempt hashes again, because the last may have failed since this memory changed.
            attempts += 1
            snapshot = Snapshot(tensors, revision)
            landing = Landing(snapshot.memories, landing, in_place=role is Role.RECEIVE_ONLY)
            offered.clear()
            offered[snapshot.digest.hex()] = snapshot
            offer = StateWord(
                StateStep.OFFER,
                fleet.peer,
                failed_attempts,
                revision,
                role,
                expect_unchanged,
                server.address,
                snapshot.digest,
            )

            offers = _all_gather(fleet, offer)
            member = next(number for number, other in offers.items() if other.peer == fleet.peer)
            outcome = _elect_and_fetch(fetcher, offers, member, snapshot, landing)
            outcomes = _all_gather(fleet, outcome.message(offer))

            if all(other.step is StateStep.DONE for other in outcomes.values()):
                assert outcome.plan is not None
                landing.commit(outcome.plan, member)
                return _result(outcome.plan, fetcher, server.sent_bytes, outcomes, attempts)

            failed_attempts = _count_failed_attempts(offers, outcomes)
            all_refused = all(other.step is StateStep.REFUSED for other in outcomes.values())
            if outcome.error is not None and all_refused:
                raise outcome.error


@dataclass(frozen=True, slots=True)
class _Outcome:
    """One peer's result of one attempt.  Exactly one of the fields is set."""

    plan: Plan | None = None  # the peer has fetched everything that this plan gives it
    error: StateError | None = None  # the offers are incompatible, which every peer finds
    why: str = ""  # the reason why this peer could not fetch everything

    def message(self, offer: StateWord) -> StateWord:
        """Return the message for the second all-gather, which is made from this peer's offer."""
        if self.error is not None:
            step = StateStep.REFUSED
        elif self.why:
            step = StateStep.FAILED
        else:
            step = StateStep.DONE
        why = self.why.encode()[:_WHY_BYTES_MAX].decode(errors="ignore")
        return replace(offer, step=step, why=why)


def _elect_and_fetch(
    fetcher: Fetcher,
    messages: Mapping[int, StateWord],
    member: int,
    snapshot: Snapshot,
    landing: Landing,
) -> _Outcome:
    """Do steps 3 to 5 for ``member``, given each member's offer in ``messages``.

    A failure is returned and not raised, because the other peers wait for this one in step 6.
    """
    try:
        contents = _fetch_contents(fetcher, messages, snapshot)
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
    except (FtrainError, OSError, MemoryError, RuntimeError) as error:
        # A RuntimeError comes if no thread can be started.
        return _Outcome(why=str(error) or type(error).__name__)


def _fetch_contents(
    fetcher: Fetcher, messages: Mapping[int, StateWord], snapshot: Snapshot
) -> dict[bytes, Content]:
    """Return the content of each offered digest, fetched from any member that offers it.

    Raises PeerLostError if none of the members with some digest sends its content.
    """
    contents = {snapshot.digest: snapshot.content}
    last_error: Exception | None = None
    for number, message in messages.items():
        if message.digest in contents:
            continue
        try:
            offered = fetcher.content(message.address, message.digest.hex())
            if offered.digest != message.digest:
                raise RemoteProtocolError(f"member {number} sent another list than it announced")
            contents[message.digest] = offered.content
        except (FtrainError, OSError) as error:
            fetcher.tell(f"member {number} did not say what it has: {error}")
            last_error = error

    missing = [number for number, message in messages.items() if message.digest not in contents]
    if missing:
        raise PeerLostError(f"member {missing[0]} did not say what it has: {last_error}")
    return contents


def _count_failed_attempts(
    offers: Mapping[int, StateWord], outcomes: Mapping[int, StateWord]
) -> int:
    """Return the number of failed attempts after this one; raise PeerLostError after too many.

    The count depends only on the gathered messages, so all members give up together.
    """
    # A change of the members explains the failure, so the count starts again.
    if set(outcomes) != set(offers):
        return 0

    attempts = max(offer.attempt for offer in offers.values()) + 1
    failures = {
        number: outcome.why
        for number, outcome in outcomes.items()
        if outcome.step is StateStep.FAILED
    }
    if attempts >= ATTEMPTS_MAX and failures:
        number, why = min(failures.items())
        raise PeerLostError(
            f"member {number} could not get the state in {attempts} attempts: {why}: check that the"
            " members reach each other, and that nothing changes tensors meanwhile"
        )
    return attempts


def _all_gather(fleet: Fleet, message: StateWord) -> dict[int, StateWord]:
    """Send ``message`` to all members, and return all their messages by member number."""
    encoded = wire.encode(message)
    record = len(encoded).to_bytes(_LENGTH_BYTES, "little") + encoded
    source = memoryview(record.ljust(_RECORD_BYTES, b"\0"))
    target = memoryview(b"")

    # A retry runs in a ring of another size, so each try allocates its own target.
    def make(rank: int, ranks: int) -> Work:
        nonlocal target
        target = memoryview(bytearray(ranks * _RECORD_BYTES))
        return Work(Kind.ALL_GATHER, target.nbytes, 1, source, target)

    handle = fleet.begin(make, tag=TAG)
    handle.wait()

    messages: dict[int, StateWord] = {}
    for rank, member in enumerate(handle.members):
        data = target[rank * _RECORD_BYTES : (rank + 1) * _RECORD_BYTES]
        end = _LENGTH_BYTES + int.from_bytes(data[:_LENGTH_BYTES], "little")
        decoded = wire.decode(data[_LENGTH_BYTES:end])
        if not isinstance(decoded, StateWord):
            raise RemoteProtocolError(f"member {member} sent an unexpected message")
        messages[member] = decoded
    return dict(sorted(messages.items()))


def _result(
    plan: Plan, fetcher: Fetcher, bytes_sent: int, members: Iterable[int], attempts: int
) -> Synchronised:
    """Summarize a finished transfer for the caller."""
    return Synchronised(
        revision=plan.revision,
        bytes_received=sum(fetcher.received.values()),
        bytes_sent=bytes_sent,
        donors=dict(sorted(fetcher.received.items())),
        members=tuple(sorted(members)),
        rounds=attempts,
        faults=tuple(fetcher.faults),
    )


# ------------------------------------------------------------------ without a collective


class Serving:
    """State that :func:`serve` offers at ``address``.  As a context manager it closes itself."""

    def __init__(self, server: StateServer, copies: tuple[torch.Tensor, ...]) -> None:
        self._server = server
        self._copies = copies  # keeps the served tensors alive
        self.address = server.address

    @property
    def bytes_sent(self) -> int:
        """The tensor bytes sent so far."""
        return self._server.sent_bytes

    def close(self) -> None:
        """Stop offering the state."""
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
        name: :func:`fetch` has to ask for the same name.
        copy: serve a copy, so that training can continue. Otherwise do not modify the tensors.
        patience_s: timeout for an idle connection.

    Raises:
        UsageError: the tensors can't be shared.
    """
    served = {key: tensor.clone() for key, tensor in tensors.items()} if copy else dict(tensors)
    snapshot = Snapshot(served, revision)
    server = StateServer(access, {name: snapshot}.get, patience_s)
    return Serving(server, tuple(served.values()))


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
        patience_s: timeout for a server that sends nothing.

    Raises:
        UsageError: the tensors can't be shared.
        StateError: the offered states are incompatible.
        PeerLostError: no server offers the state, or a part of it can't be fetched.
    """
    fetcher = Fetcher(access, patience_s)
    snapshot = Snapshot(tensors, -1)  # no revision, since this peer only receives
    own_peer = access.identity.node

    # The addresses may include this peer's own, or several of the same peer.
    offers: dict[int, Found] = {}
    for address in addresses:
        try:
            offered = fetcher.content(address, name)
            if offered.peer != own_peer:
                offers.setdefault(offered.peer, offered)
        except (FtrainError, OSError) as error:
            fetcher.tell(f"{address} does not offer it: {error}")
    if not offers:
        why = "; ".join(fetcher.faults) or "no address was given"
        raise PeerLostError(f"nobody offers the state: {why}")

    plan = fetcher.everything(tuple(offers.values()), name, snapshot)
    return _result(plan, fetcher, bytes_sent=0, members=offers, attempts=1)
