"""Turns one rank's measured costs into the intervals of snapshots and parity.

Each is the longer of two: the interval with the least expected loss at the assumed failure rate,
and the shortest that the budget allows.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from ftrain.comms.protocol.messages import NO_MTBF, Mtbf
from ftrain.configs.schema import FtrainConfig
from ftrain.snapshot.protocol.costs import Cost, Costs
from ftrain.snapshot.protocol.schedule import NEVER

_AIM = 0.85  # of the budget: the rest is for errors, and saves changing the intervals all the time
_SHORTEN_BELOW, _LENGTHEN_BELOW = 0.85, 0.92  # ratios of the wanted and the current interval
_PARITY_SHARE = 1 / 3  # ranks fail more often than nodes, so snapshots get more
_SHARE_MIN = 1 / 3  # of the budget is for snapshots, even if the steps' bookkeeping takes it all
_TRIAL_UPDATES, _TRIAL_DURATIONS = 8, 3  # a trial interval, and in durations of the work
_TRIAL_SNAPSHOTS = 16  # after which a trial is given up
_LEAN_ROUNDS = 1.5  # a lean interval, in durations of a parity round
# Damage matters only once a node is lost, so a scrub follows at this share of the time until then.
_SCRUB_SHARE = 0.01
_SCRUB_S_MAX = 1800.0


@dataclass(frozen=True, slots=True)
class Needs:
    """What the job's protection consists of at present, and what it is against."""

    parity: bool = False
    lean: bool = False  # a snapshot needs the previous one's parity first
    groups: int = 1  # replica groups that hold the same state, and wait for each other
    mtbf: Mtbf = NO_MTBF  # without one, the budget is used up
    two_slots: bool = False  # as in lean mode, but also if no parity is needed
    checkpoint_every_s: float = 0.0  # that the failure rate allows; 0: the configured interval


class Budget:
    """One rank's intervals.  They change only when the costs have changed by more than noise."""

    def __init__(self, config: FtrainConfig) -> None:
        self.every = self.parity_every = 1
        self.settled = False  # they are no trial
        self._config = config

    def choose(self, costs: Costs, needs: Needs, snapshots: int) -> None:
        """Update the intervals; ``snapshots`` have been measured so far."""
        every, parity_every = _with_least_loss(costs, needs, *self._affordable(costs, needs))
        update = costs.update_steps
        spared = self._config.snapshot.replicated_every_s / costs.step_s if needs.groups > 1 else 0
        self.settled = not self._needs_trial(costs, needs, snapshots, max(update, spared))
        if not self.settled:
            every = max(_TRIAL_UPDATES * update, _TRIAL_DURATIONS * costs.snapshot.steps)
            parity_every = max(parity_every, _TRIAL_DURATIONS * _round(costs).steps)
        elif every <= max(update, spared):  # other groups' copies space the snapshots anyway
            every = 1
        if self._needs_gaps(costs, needs, max(every, parity_every, update)):
            parity_every = max(parity_every, _round(costs).steps + update)
        if parity_every <= every:
            parity_every = 1  # for each snapshot
        self.every = _steady(self.every, every, update)
        self.parity_every = _steady(self.parity_every, parity_every, update)
        if needs.lean or needs.two_slots:
            self.parity_every = 0

    def share(self, costs: Costs, needs: Needs, every: int, parity_every: int) -> float:
        """The share of the time that protection takes with these intervals."""
        every = max(every, costs.update_steps)
        rates = 1 / every, 1 / self._checkpoint_steps(costs, needs)
        # With two slots, a checkpoint shares its snapshot with a regular one.
        rate = max(rates) if needs.lean or needs.two_slots else sum(rates)
        rate = min(rate, 1 / costs.update_steps)
        lost_s = costs.bookkeeping_s + costs.snapshot.seconds * rate
        if needs.parity:
            rounds = rate if needs.lean else min(rate, 1 / parity_steps(every, parity_every))
            lost_s += _round(costs).seconds * rounds
        return lost_s / (costs.step_s + lost_s)

    def _needs_trial(self, costs: Costs, needs: Needs, snapshots: int, shortest: float) -> bool:
        """Whether to leave some steps without background work first, to compare the others with."""
        snapshot = costs.snapshot
        if snapshot.compared or snapshots > _TRIAL_SNAPSHOTS:
            return False
        at_most = replace(snapshot, seconds=snapshot.seconds + snapshot.background_s)
        return self._affordable(replace(costs, snapshot=at_most), needs)[0] > shortest

    def _needs_gaps(self, costs: Costs, needs: Needs, parity_every: float) -> bool:
        """Whether parity rounds may cost too much to run without steps to compare them with."""
        if not needs.parity or (one := costs.parity) is None:
            return False
        at_most = replace(one, seconds=one.seconds + one.background_s)
        return self._affordable(replace(costs, parity=at_most), needs)[1] > parity_every

    def _affordable(self, costs: Costs, needs: Needs) -> tuple[float, float]:
        share = self._config.snapshot.budget
        if share >= 1:
            return 1, 1
        total_s = _AIM * share / (1 - share) * costs.step_s  # per step, like all below
        left_s = max(total_s - costs.bookkeeping_s, _SHARE_MIN * total_s) / needs.groups
        snapshot_s, update = costs.snapshot.seconds, costs.update_steps
        parity_s = _round(costs).seconds if needs.parity else 0.0
        if snapshot_s + parity_s > left_s * update:  # then checkpoints take snapshots of their own
            left_s -= snapshot_s / self._checkpoint_steps(costs, needs)
        if left_s <= 0:
            return NEVER, NEVER
        every = parity_every = (snapshot_s + parity_s) / left_s
        if needs.lean:
            every = max(every, _LEAN_ROUNDS * _round(costs).steps)
        elif parity_s * (1 - _PARITY_SHARE) > snapshot_s * _PARITY_SHARE:
            every = max(update, snapshot_s / (left_s * (1 - _PARITY_SHARE)))
            parity_every = parity_s / (left_s - snapshot_s / every)
        every = max(every, costs.snapshot.steps - update)  # else it waits for the one before
        if every > update and every >= self._checkpoint_steps(costs, needs):
            return NEVER, NEVER
        return every, parity_every

    def _checkpoint_steps(self, costs: Costs, needs: Needs) -> float:
        config = self._config.checkpoint
        if not config.enabled:
            return math.inf
        return config.every_steps or max(config.every_s, needs.checkpoint_every_s) / costs.step_s


def parity_steps(every: int, parity_every: int) -> int:
    """The steps between parity rounds, each of which is for a snapshot."""
    return max(1, -(-parity_every // every)) * every


def snapshot_cost_s(costs: Costs, needs: Needs) -> float:
    """The training time that one more snapshot takes.  In lean mode it brings a parity round."""
    has_round = needs.parity and needs.lean
    return costs.snapshot.seconds + _round(costs).seconds * has_round


def scrub_interval_s(least_s: float, node_mtbf_s: float) -> float:
    """The default time between two scrubs of the protected snapshot and its parity."""
    return max(least_s, min(_SCRUB_SHARE * node_mtbf_s, _SCRUB_S_MAX))


def _with_least_loss(
    costs: Costs, needs: Needs, every: float, parity_every: float
) -> tuple[float, float]:
    """The intervals in steps, lengthened to Young's: the square root of 2 × cost × MTBF."""

    def best_steps(cost_s: float, mtbf_s: float) -> float:
        return math.sqrt(2 * cost_s * needs.groups * mtbf_s) / costs.step_s

    parity_s = _round(costs).seconds * needs.parity
    best = best_steps(snapshot_cost_s(costs, needs), needs.mtbf.any_s)
    # Both are rounded up later, to whole updates and to whole snapshot intervals.
    every = max(every, best - costs.update_steps / 2)
    return every, max(parity_every, best_steps(parity_s, needs.mtbf.node_s) - every / 2)


def _round(costs: Costs) -> Cost:
    """The cost of a parity round, taken to be a snapshot's until one round has ended."""
    return costs.parity or costs.snapshot


def _steady(current: int, wanted: float, update: int) -> int:
    if wanted <= 1:
        return 1
    rounded = min(NEVER, math.ceil(wanted / update) * update)
    too_long = wanted < _SHORTEN_BELOW * (current - update)
    return rounded if too_long or current < _LENGTHEN_BELOW * wanted else current
