"""Faults that last (of a node, or of the script), and what quarantine must never do about them."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from sim_checkers import demand
from sim_memory import restorable
from sim_schedule import Fault

from ftrain.comms.protocol.messages import HardwareFinding
from ftrain.recovery.protocol.membership.drain import NOTICE_SIGNAL
from ftrain.recovery.protocol.membership.effects import Form
from ftrain.recovery.protocol.membership.records import MembershipHard

if TYPE_CHECKING:
    from sim_cluster import Cluster
    from sim_node import SimNode

KERNEL_ERRORS = (
    "CUDA error: device-side assert triggered",
    "CUDA error: CUBLAS_STATUS_EXECUTION_FAILED",
    "CUDA error: an illegal memory access was encountered",
)
_SILENCES = ("cut", "stall", "clock jump", "delayed message")  # they hide an exit's progress
BROKEN_KINDS = ("bad_node", "dead_gpu", "unhealthy")
LOST = HardwareFinding("gpu_lost", "GPU 0", "has fallen off the bus", needs_reset=True)
FOREVER = 10**9  # as a fault's ticks: fair weather does not end it


class Hardware:
    """What is really broken, which the coordinator can only guess."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._until: dict[tuple[str, int], int] = {}
        self._failures: dict[int, set[int]] = defaultdict(set)  # node -> epochs
        self._quarantined: dict[int, str] = {}  # as stored: node -> kind
        self._swaps: list[int] = []
        self._unnoticed: set[tuple[str, int]] = set()
        self._ever_broken: set[int] = set()
        self.unusable_seen = False

    def add(self, fault: Fault, node: int) -> None:
        """A lasting fault begins."""
        rank = fault.other % self._cluster.options.world_size
        key = fault.kind, {"bad_rank": rank, "bad_script": 0, "bad_kernel": 0}.get(fault.kind, node)
        self._until[key] = self._cluster.now + fault.ticks
        self._unnoticed.add(key)
        if fault.kind in BROKEN_KINDS:
            self._ever_broken.add(node)

    def heal(self) -> None:
        """Fair weather begins."""
        self._until = {key: until for key, until in self._until.items() if until >= FOREVER}

    def has(self, kind: str, where: int) -> bool:
        """Whether such a fault strikes now."""
        if self._cluster.now >= self._until.get((kind, where), 0):
            return False
        if (kind, where) in self._unnoticed:
            self._unnoticed.remove((kind, where))
            self._cluster.delivered[kind.replace("_", " ")] += 1
        self.unusable_seen |= kind in ("stuck", "unhealthy")
        return True

    def error(self, node: int, rank: int) -> str:
        """What a rank raises in its step, if anything."""
        if self.has("bad_node", node):
            return f"RuntimeError: uncorrectable ECC error at 0x{self._cluster.now:x}"
        if self.has("dead_gpu", node):
            self._read_later(self._cluster.nodes[node])
            return "CUDA error: unspecified launch failure"
        if self.has("dead_card", node):
            return "c10::DistBackendError: nccl hit async error: unhandled system error"
        if self.has("bad_rank", rank) or self.has("bad_script", 0):
            return "IndexError: label out of range"
        if self.has("bad_kernel", 0) and self._cluster.rng.random() < 0.02:
            return self._cluster.rng.choice(KERNEL_ERRORS)
        return ""

    def _read_later(self, node: SimNode) -> None:
        """The reading that a failure begins may end before or after the failure is judged."""
        self._cluster.later(node.life, lambda: node.member.hardware_read((LOST,)), node.driver.pump)

    def failed(self, node: int, epoch: int) -> None:
        """A rank of the node failed by itself."""
        self._failures[node].add(epoch)

    # ------------------------------------------------------------------ checks

    def stored(self, hard: MembershipHard, clock: int) -> None:
        """The coordinator stores its state."""
        options, policy = self._cluster.options, self._cluster.options.quarantine
        before, self._quarantined = (
            self._quarantined,
            {e.node: e.kind for e in hard.quarantine.nodes},
        )
        for entry in hard.quarantine.nodes:
            # The fault `needs_reset` gives such a reading to any node, whose ranks may then fail.
            if entry.evidence is not None and "needs a reset" not in entry.evidence.text:
                demand(entry.node in self._ever_broken, f"the sound node {entry.node} is broken")
                demand(policy.enabled, f"node {entry.node} is broken although that is turned off")
        for node, kind in self._quarantined.items():
            if kind == "stuck" and options.exit_ticks and not (node in before or hard.ending):
                silent = any(self._cluster.delivered[one] for one in ("stuck", *_SILENCES))
                demand(silent, f"node {node} is quarantined while it releases memory")
            if node in before or kind not in ("failures", "request"):
                continue
            if kind == "failures":
                count = len(self._failures[node])
                demand(count >= policy.failures_max, f"node {node} is blamed for {count} failures")
            demand(options.spares > 0, f"node {node} could run, and is quarantined without a spare")
            # A stalled coordinator's clock is behind, which only makes it more careful.
            self._swaps = [at for at in self._swaps if at > clock - policy.hour_ticks + 2] + [clock]
            last_chance = policy.swaps_per_hour_max and hard.failures_in_row >= options.max_restarts
            within = len(self._swaps) <= policy.swaps_per_hour_max
            demand(within or bool(last_chance), f"swaps at {self._swaps} exceed the budget")

    def eligible(self, form: Form) -> set[int]:
        """The nodes that are there and may have ranks; all of the formation's must be."""
        drains = self._cluster.options.drain_ticks >= 0
        staying = {r.node for r in form.reports if not (drains and r.signals)}
        staying -= {r.node for r in form.reports if NOTICE_SIGNAL in r.signals}
        eligible = staying - self._quarantined.keys()
        demand(form.members <= eligible, f"nodes {set(form.members - eligible)} must not get ranks")
        return eligible

    def left(self, node: SimNode) -> None:
        """A drained node takes its memory with it."""
        cluster = self._cluster
        if cluster.delivered["node dies"] or cluster.delivered["write found"]:
            return  # what had superseded its snapshots may be gone
        others = [(n.number, n.memory.held()) for n in cluster.nodes if n.life.alive]
        world, sharded = cluster.options.world_size, cluster.options.sharded
        kept = max(restorable(others, world, sharded=sharded), default=None)
        everyone = [*others, (node.number, node.memory.held())]
        best = max(restorable(everyone, world, sharded=sharded), default=None)
        demand(kept == best, f"node {node.number} leaves with {best}, and the others have {kept}")
