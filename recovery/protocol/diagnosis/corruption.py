"""Names the replica whose parameters differ from the others'."""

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

_OPEN_STEPS_MAX = 256  # of one set of replicas, while a rank's digest is missing


class CorruptionRules:
    """Compares the digests of one generation of ranks."""

    def __init__(self, node_of: Mapping[int, int]) -> None:
        self._node_of = node_of
        self._open: dict[int, dict[int, dict[int, ReplicaDigest]]] = {}  # by replicas, step, rank
        self._agreed: dict[int, int] = {}  # replicas -> the newest step with equal digests
        self._reported: set[int] = set()
        self._comparisons: Counter[int] = Counter()  # replicas -> how many found them equal
        self._differed = False
        # Until replicas first differ: the step up to which all sets were equal, and how often.
        self.agreement: tuple[int, int] | None = None

    def digest(self, one: ReplicaDigest) -> Diagnosis | None:
        """Take one rank's digest; a set of replicas gets one verdict until it agrees again."""
        steps = self._open.setdefault(one.replicas, {})
        rows = steps.setdefault(one.step, {})
        rows[one.rank] = one
        if len(rows) < one.count:
            if len(steps) > _OPEN_STEPS_MAX:
                del steps[min(steps)]
            return None
        del steps[one.step]
        digests = {rank: row.digest for rank, row in rows.items()}
        [(usual, votes)] = Counter(digests.values()).most_common(1)
        if votes == one.count:
            self._agreed[one.replicas] = one.step
            self._reported.discard(one.replicas)
            self._comparisons[one.replicas] += 1
            if not self._differed and len(self._agreed) == len(self._open):
                self.agreement = min(self._agreed.values()), min(self._comparisons.values())
            return None
        self._differed = True
        if one.replicas in self._reported:
            return None
        self._reported.add(one.replicas)
        counts = {rank: row.collectives for rank, row in rows.items() if row.collectives >= 0}
        if len(set(counts.values())) > 1:  # such a state is never committed, so nothing is corrupt
            return unequal_counts(counts, None, one.step, self._node_of)
        majority = 2 * votes > one.count
        ranks = sorted(rank for rank, digest in digests.items() if digest != usual or not majority)
        agreed = self._agreed.get(one.replicas)
        others = f"those of the other {votes} replicas" if majority else "each other"
        text = (
            f"the replicated parameters of {name_ranks(ranks, self._node_of)} differ from {others} "
            f"after {one.step} steps"
        )
        evidence: dict[str, object] = {"replicas": one.count, "agreeing": votes}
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
        elif agreed is not None:
            text += f"; they were equal after {agreed}, so later checkpoints may be corrupt"
        return Diagnosis(
            syndrome=syndrome,
            text=text,
            location=Location.RANK if majority else Location.UNKNOWN,
            ranks=tuple(ranks),
            nodes=nodes_of(ranks, self._node_of),
            step=one.step,
            evidence=evidence | {"last_equal_step": agreed},
        )
