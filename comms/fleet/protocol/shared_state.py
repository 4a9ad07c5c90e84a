"""Elects the state that all peers of a lane take, and plans who fetches which blocks from whom.

``comms/fleet/shared_state.py`` moves the data.  Each peer makes an :class:`Offer` of its *content*,
which lists its tensors with a digest of each block.  Every peer gets all offers, and computes the
same :class:`Plan` from them with :func:`agree`:

1. **One whole content is elected.**  That of a SEND_ONLY peer wins, whatever its revision.
   Otherwise the ENFORCE_POPULAR peers with the newest revision vote.  The most common content wins,
   and a tie goes to the lowest member.  So a member that lags behind has no vote, and two members
   outvote one with a flipped bit.
2. **Each peer fetches the blocks that differ.**  A *donor* is any peer that has the block and may
   send, even one that lags behind.  Such a donor overwrites only blocks that it lacks, never those
   that it serves.  Each block, largest first, goes to the donor with the fewest bytes to send so
   far.  So the loads of donors that have everything differ by at most a block.

Electing shared state by its hashes comes from PCCL (Keiblinger et al., arXiv:2505.14065), which
compares and sends whole tensors, from one donor.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum

from ftrain.comms.errors import StateError

BLOCK_BYTES = 1024 * 1024
_NAMED_MAX = 4  # tensors named in an error message

BlockId = tuple[int, int]
"""The index of a tensor in its content, and the index of a block in that tensor."""


class Role(Enum):
    """How a peer takes part in the election and transfer of shared state."""

    ENFORCE_POPULAR = "enforce_popular"  # the peer votes, and may send
    SEND_ONLY = "send_only"  # the peer's state wins without a vote
    RECEIVE_ONLY = "receive_only"  # the peer neither votes nor sends


@dataclass(frozen=True, slots=True)
class TensorEntry:
    """One tensor, with xxh3-128 ``digests`` of its blocks (``BLOCK_BYTES``, except the last)."""

    key: str
    dtype: str
    shape: tuple[int, ...]
    nbytes: int
    digests: tuple[bytes, ...]

    @property
    def form(self) -> tuple[object, ...]:
        """The properties that have to be equal on all members, whatever the tensor's values."""
        return self.dtype, self.shape, self.nbytes, len(self.digests)

    def span(self, block: int) -> tuple[int, int]:
        """Return the byte offsets at which a block starts and stops."""
        return block * BLOCK_BYTES, min(self.nbytes, (block + 1) * BLOCK_BYTES)

    def __str__(self) -> str:
        return f"{self.dtype} of shape {self.shape}"


Content = tuple[TensorEntry, ...]
"""The entries of all tensors, in the order of their keys."""


@dataclass(frozen=True, slots=True)
class Offer:
    """The state that one peer has, and its role in the election."""

    member: int
    revision: int
    role: Role
    content: Content
    # If set, `agree` raises if this content differs from the elected one.
    expects: bool = False

    @property
    def sends(self) -> bool:
        """Whether other peers may fetch blocks from this one."""
        return self.role is not Role.RECEIVE_ONLY

    def has(self, block: BlockId, digest: bytes) -> bool:
        """Return whether the offered ``block`` has this digest."""
        return self.content[block[0]].digests[block[1]] == digest


@dataclass(frozen=True, slots=True)
class Plan:
    """The elected content and the transfers that spread it.  It is identical on all members.

    ``fetches[receiver][donor]`` has the blocks that one member fetches from another.  Members that
    lack nothing are left out.
    """

    revision: int
    content: Content
    fetches: dict[int, dict[int, tuple[BlockId, ...]]]
    offers: tuple[Offer, ...] = field(repr=False)

    def digest(self, block: BlockId) -> bytes:
        """Return the digest of a block of the elected content."""
        return self.content[block[0]].digests[block[1]]

    def holders(self, block: BlockId) -> tuple[int, ...]:
        """Return every member that has a block of the elected content and may send it."""
        return _holders(self.offers, block, self.digest(block))

    def lacks(self, member: int) -> tuple[str, ...]:
        """Return the keys of the tensors of which a member lacks blocks."""
        blocks = {block for part in self.fetches.get(member, {}).values() for block in part}
        return tuple(self.content[n].key for n in sorted({number for number, _ in blocks}))


def agree(offers: Iterable[Offer]) -> Plan:
    """Return the plan for one offer from each member, given in any order.

    Raises StateError, with the same text on all members, if:

    - their tensors differ in keys, dtypes or shapes;
    - two SEND_ONLY offers differ;
    - all offers are RECEIVE_ONLY; or
    - an offer with ``expects`` differs from the elected content.
    """
    ordered = tuple(sorted(offers, key=lambda offer: offer.member))
    _check_forms(ordered)
    elected = _elect(ordered)
    _check_drift(ordered, elected)
    return Plan(elected.revision, elected.content, _assign_donors(ordered, elected), ordered)


def lacking(content: Content, elected: Content) -> tuple[BlockId, ...]:
    """Return the blocks in which ``content`` differs from ``elected``, which has the same form."""
    if content == elected:
        return ()
    return tuple(
        (tensor, block)
        for tensor, (own, wanted) in enumerate(zip(content, elected, strict=True))
        if own.digests != wanted.digests
        for block, digest in enumerate(wanted.digests)
        if own.digests[block] != digest
    )


# ------------------------------------------------------------------ the election


def _elect(offers: Sequence[Offer]) -> Offer:
    """Return one of the offers that have the winning content and revision."""
    send_only = [offer for offer in offers if offer.role is Role.SEND_ONLY]
    if send_only:
        _check_send_only(send_only)
        return send_only[0]
    eligible = _eligible(offers)
    if not eligible:
        members = _members(offer.member for offer in offers)
        raise StateError(
            f"{members} only receive, so there is no state to share: let one that has it vote"
        )
    return _most_popular(eligible)


def _eligible(offers: Sequence[Offer]) -> list[Offer]:
    """Return the offers that have a vote: the ENFORCE_POPULAR ones of the newest revision."""
    voters = [offer for offer in offers if offer.role is Role.ENFORCE_POPULAR]
    newest = max((voter.revision for voter in voters), default=0)
    return [voter for voter in voters if voter.revision == newest]


def _most_popular(eligible: Sequence[Offer]) -> Offer:
    """Return the lowest member's offer among those with the most common content."""
    votes = Counter(offer.content for offer in eligible)
    return max(eligible, key=lambda offer: (votes[offer.content], -offer.member))


def _check_send_only(send_only: Sequence[Offer]) -> None:
    """Raise StateError unless all SEND_ONLY offers have the same content and revision."""
    first = send_only[0]
    for other in send_only[1:]:
        tensors = dict.fromkeys(tensor for tensor, _ in lacking(other.content, first.content))
        keys = [first.content[tensor].key for tensor in tensors]
        if keys or other.revision != first.revision:
            what = _named(keys) if keys else f"revisions {first.revision} and {other.revision}"
            raise StateError(
                f"members {first.member} and {other.member} both say that theirs is the truth, and"
                f" differ in {what}: let only one of them be send_only"
            )


def _check_drift(offers: Sequence[Offer], elected: Offer) -> None:
    """Raise StateError if a peer that expects no change differs from the elected content."""
    drifted: dict[int, list[str]] = {}  # by member, the keys of the tensors that differ
    for offer in offers:
        if offer.expects:
            for tensor in dict.fromkeys(n for n, _ in lacking(offer.content, elected.content)):
                drifted.setdefault(offer.member, []).append(elected.content[tensor].key)
    if drifted:
        where = "; ".join(f"{_named(keys)} on member {m}" for m, keys in drifted.items())
        raise StateError(
            f"the state drifted from what was elected, which was not expected: {where}: look"
            " for what computes them differently, then synchronise without expecting that"
        )


# ------------------------------------------------------------------ who gets what from whom


def _assign_donors(
    offers: Sequence[Offer], elected: Offer
) -> dict[int, dict[int, tuple[BlockId, ...]]]:
    """Choose the least loaded donor for each block that a member lacks (``Plan.fetches``)."""
    loads = {offer.member: 0 for offer in offers if offer.sends}  # bytes to send, by donor
    holders: dict[BlockId, tuple[int, ...]] = {}  # a cache, as many members lack the same blocks
    fetches: dict[int, dict[int, tuple[BlockId, ...]]] = {}

    def size(block: BlockId) -> int:
        start, stop = elected.content[block[0]].span(block[1])
        return stop - start

    for offer in offers:
        by_donor: dict[int, list[BlockId]] = {}
        for block in sorted(lacking(offer.content, elected.content), key=size, reverse=True):
            if block not in holders:
                digest = elected.content[block[0]].digests[block[1]]
                holders[block] = _holders(offers, block, digest)
            donor = min(holders[block], key=lambda member: (loads[member], member))
            loads[donor] += size(block)
            by_donor.setdefault(donor, []).append(block)
        if by_donor:
            fetches[offer.member] = {donor: tuple(by_donor[donor]) for donor in sorted(by_donor)}
    return fetches


def _holders(offers: Sequence[Offer], block: BlockId, digest: bytes) -> tuple[int, ...]:
    """Return the members that have ``block`` with this digest, and may send it."""
    return tuple(offer.member for offer in offers if offer.sends and offer.has(block, digest))


# ------------------------------------------------------------------ tensors that don't fit


def _check_forms(offers: Sequence[Offer]) -> None:
    """Raise StateError unless all offers have the same keys, dtypes and shapes.

    Each is compared with the most common form, so that the message blames the outlier.
    """
    forms = [tuple((entry.key, entry.form) for entry in offer.content) for offer in offers]
    votes = Counter(forms)
    usual = max(votes, key=lambda form: (votes[form], -forms.index(form)))
    reference = offers[forms.index(usual)]
    for offer, form in zip(offers, forms, strict=True):
        if form != usual:
            raise StateError(
                f"member {offer.member} does not have the same tensors as member"
                f" {reference.member}: {_difference(offer, reference)}: give synchronise tensors of"
                " the same keys, dtypes and shapes on all of them"
            )


def _difference(odd: Offer, usual: Offer) -> str:
    """Describe how the tensors of the outlier ``odd`` differ from the ``usual`` ones."""
    odd_entries = {entry.key: entry for entry in odd.content}
    usual_entries = {entry.key: entry for entry in usual.content}
    items = []
    if missing := [key for key in usual_entries if key not in odd_entries]:
        items.append(f"it lacks {_named(missing)}")
    if extra := [key for key in odd_entries if key not in usual_entries]:
        items.append(f"only it has {_named(extra)}")
    for key, entry in odd_entries.items():
        if key in usual_entries and entry.form != usual_entries[key].form:
            items.append(f"{key!r} is {entry} there, not {usual_entries[key]}")
    return _listed(items)


def _named(keys: Sequence[str]) -> str:
    return _listed([repr(key) for key in keys])


def _members(numbers: Iterable[int]) -> str:
    listed = [str(number) for number in numbers]
    return f"member{'s' * (len(listed) > 1)} {', '.join(listed)}"


def _listed(items: Sequence[str]) -> str:
    """Join the first ``_NAMED_MAX`` items, and count the rest."""
    more = len(items) - _NAMED_MAX
    listed = ", ".join(items[:_NAMED_MAX])
    return f"{listed} and {more} more" if more > 0 else listed
