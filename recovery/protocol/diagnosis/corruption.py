"""Names the replica whose parameters differ from the others', by a vote over their digests.

A *replica set* is the ranks that hold the same parameters, and ``ReplicaDigest.replicas``
identifies it.  The coordinator decides about a rollback (``recovery/protocol/repair.py``).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from ftrain.comms.protocol.diagnosis_messages import ReplicaDigest
from ftrain.recovery.protocol.diagnosis.collective_counts import deviating, unequal_counts
from ftrain.recovery.protocol.diagnosis.findings import (
    Diagnosis,
    Location,
    Syndrome,
    name_ranks,
    nodes_of,
)

_OPEN_STEPS_MAX = 256  # steps of one replica set that are kept while a rank's digest is missing


class CorruptionRules:
    """Compares the digests of one generation of ranks.  ``rules.py`` owns and feeds it."""

    def __init__(self, node_of: Mapping[int, int]) -> None:
        self._node_of = node_of
        # By replica set, step and rank: the digests that wait for the rest of their set.
        self._open_digests: dict[int, dict[int, dict[int, ReplicaDigest]]] = {}
        self._equal_step: dict[int, int] = {}  # by replica set: the newest step with equal digests
        self._reported: set[int] = set()  # the sets that have differed, and not agreed since
        self._comparisons: Counter[int] = Counter()  # by replica set: how often it was equal
        self._has_differed = False
        # The step up to which all sets seen so far were equal, and the fewest comparisons that one
        # of them has had.  It stops advancing once any replicas differ.
        self.agreement: tuple[int, int] | None = None

    def digest(self, one: ReplicaDigest) -> Diagnosis | None:
        """Take one rank's digest, and return a verdict if it completes a set that differs.

        A replica set gets only one verdict until it agrees again.
        """
        replica_set = one.replicas
        steps = self._open_digests.setdefault(replica_set, {})
        rows = steps.setdefault(one.step, {})
        rows[one.rank] = one
        if len(rows) < one.count:
            if len(steps) > _OPEN_STEPS_MAX:
                del steps[min(steps)]
            return None
        del steps[one.step]

        [(usual_digest, votes)] = Counter(row.digest for row in rows.values()).most_common(1)
        if votes == one.count:
            self._equal_step[replica_set] = one.step
            self._reported.discard(replica_set)
            self._comparisons[replica_set] += 1
            have_all_sets_agreed = len(self._equal_step) == len(self._open_digests)
            if not self._has_differed and have_all_sets_agreed:
                self.agreement = min(self._equal_step.values()), min(self._comparisons.values())
            return None

        self._has_differed = True
        if replica_set in self._reported:
            return None
        self._reported.add(replica_set)
        # A skipped collective explains the difference.  A snapshot with unequal counts is never
        # committed, so nothing that was saved is corrupt.
        counts = {rank: row.collectives for rank, row in rows.items() if row.collectives >= 0}
        if len(set(counts.values())) > 1:
            return unequal_counts(counts, None, one.step, self._node_of)
        return self._verdict(one, rows, usual_digest, votes)

    def _verdict(
        self, newest: ReplicaDigest, rows: dict[int, ReplicaDigest], usual_digest: int, votes: int
    ) -> Diagnosis:
        """Return the verdict on a replica set, in which ``votes`` ranks have ``usual_digest``."""
        # Without a majority, all ranks of the set are suspects.
        has_majority = 2 * votes > newest.count
        ranks = sorted(
            rank for rank, row in rows.items() if row.digest != usual_digest or not has_majority
        )
        equal_step = self._equal_step.get(newest.replicas)
        others = f"those of the other {votes} replicas" if has_majority else "each other"
        text = (
            f"the replicated parameters of {name_ranks(ranks, self._node_of)} differ from {others} "
            f"after {newest.step} steps"
        )
        evidence: dict[str, object] = {"replicas": newest.count, "agreeing": votes}

        uneven, updates = deviating({rank: row.updates for rank, row in rows.items()})
        if uneven:
            evidence["uneven_updates"] = list(uneven)
            text += (
                f", because {name_ranks(uneven, self._node_of)} called optimizer.step() in "
                f"{'fewer' if rows[uneven[0]].updates < updates else 'more'} steps than the others"
            )

        syndrome = Syndrome.CORRUPTION
        if any(row.unequal_random for row in rows.values()):
            syndrome = Syndrome.UNEQUAL_RANDOM
            text += ", because ranks that share a batch draw different random numbers"
        elif equal_step is not None:
            text += f"; they were equal after {equal_step}, so later checkpoints may be corrupt"
        return Diagnosis(
            syndrome=syndrome,
            text=text,
            location=Location.RANK if has_majority else Location.UNKNOWN,
            ranks=tuple(ranks),
            nodes=nodes_of(ranks, self._node_of),
            step=newest.step,
            evidence=evidence | {"last_equal_step": equal_step},
        )
