"""Links that are cut between a new member and a node whose snapshots it needs."""

from __future__ import annotations

from dataclasses import dataclass

from sim_hardware import FOREVER

from ftrain.comms.protocol.messages import Transfer, TransferKind

# drop: ranks hang.  reject: they raise.  managers: only the snapshot managers are cut off.
# detour: as that, but the state comes slowly from other nodes.
STYLES = ("drop", "reject", "managers", "detour")
DETOUR_TICKS = 90


@dataclass
class Cut:
    node: int
    peer: int
    style: str
    since: int
    until: int


class PairCuts:
    """Each fault waits for the next node that has to get its state from others."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._armed = []
        self.cuts = []

    def arm(self, fault):
        self._armed.append(fault)

    def heal(self):
        self._armed.clear()
        self.cuts = [cut for cut in self.cuts if cut.until >= FOREVER]

    def begin(self, node, formation):
        needed, cluster = formation.restore.needed_by(node), self._cluster
        if self._armed and needed:
            fault = self._armed.pop(0)
            peer, until = needed[fault.other % len(needed)], cluster.now + fault.ticks
            self.cuts.append(Cut(node, peer, fault.detail, cluster.now, until))
            if fault.detail != "detour":
                cluster.network.cut(("smp", node), ("smp", peer), until)
            cluster.delivered["pair cut"] += 1

    def _between(self, node, others):
        for cut in self.cuts:
            ends = {cut.node, cut.peer}
            if self._cluster.now < cut.until and node in ends and ends - {node} <= set(others):
                return cut
        return None

    def probe(self, node):
        if not self.cuts and not node.member.report.unreachable:
            return
        addresses = node.member.sources_to_probe()
        peers = {address: int(address[1:].partition(":")[0]) for address in addresses}
        node.member.probed([a for a, n in peers.items() if self._between(node.number, [n])])

    def lets_restore(self, node, rank):
        cut = self._between(node.number, node.formation.restore.needed_by(node.number))
        if cut is not None and cut.style == "detour":
            done = self._cluster.now - cut.since
            copy = Transfer(TransferKind.READ, done, DETOUR_TICKS, 1.0)
            node.member.transferring((copy,) if done < DETOUR_TICKS else ())
            return done >= DETOUR_TICKS
        if cut is not None and cut.style == "reject":
            self._fail(node, rank, cut, "PeerLostError: can't connect: No route to host")
        return cut is None

    def lets_step(self, node, rank):
        cut = self._between(node.number, [place.node for place in node.formation.places])
        if cut is not None and cut.style == "reject":
            self._fail(node, rank, cut, "DistBackendError: NCCL can't connect: No route to host")
        return cut is None or cut.style in ("managers", "detour")

    def _fail(self, node, rank, cut, cause):
        self.probe(self._cluster.nodes[cut.node])  # a probe takes less time than a script's start
        self._cluster.nodes[cut.node].driver.pump()
        node.kill(rank.rank, "exception", cause)
