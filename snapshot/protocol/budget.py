"""Turns one rank's measured costs (``costs.py``) into its intervals for snapshots and for parity.

Each interval is the longer of two.  One gives the least expected loss at the assumed mean time
between failures (MTBF).  The other is the shortest that the *budget* allows, which is the share of
the time that protection may take (``snapshot.budget``).

Intervals are in steps.  An *update* is the steps of one optimizer step, which are several under
gradient accumulation.  A *trial* is a phase with long intervals.  It leaves some steps without
background work, so that the cost of that work can be measured by comparison.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from ftrain.comms.protocol.messages import NO_MTBF, Mtbf
from ftrain.configs.schema import FtrainConfig
from ftrain.snapshot.protocol.costs import Cost, Costs
from ftrain.snapshot.protocol.schedule import NEVER

# The share of the budget to aim at.  The rest absorbs errors, so the intervals rarely change.
_AIM = 0.85
# An interval is shortened if the wanted one is below this share of it.
_SHORTEN_BELOW = 0.85
# An interval is lengthened if it is below this share of the wanted one.
_LENGTHEN_BELOW = 0.92
# Parity gets at most this share of the budget, because ranks fail more often than nodes.
_PARITY_SHARE = 1 / 3
# This share of the budget is left for snapshots, even if the steps' bookkeeping takes all of it.
_SHARE_MIN = 1 / 3
# The interval of a trial is at least this many updates, and this many durations of the work.
_TRIAL_UPDATES = 8
_TRIAL_DURATIONS = 3
# A trial that has given no comparison is ended after this many snapshots.
_TRIAL_SNAPSHOTS = 16
# In lean mode, snapshots are at least this many durations of a parity round apart.
_LEAN_ROUNDS = 1.5
# Damage matters only once a node is lost, so scrubs follow at this share of the time until then.
_SCRUB_SHARE = 0.01
_SCRUB_S_MAX = 1800.0


@dataclass(frozen=True, slots=True)
class Needs:
    """What the job's protection consists of at present, and how often the job fails."""

    parity: bool = False  # snapshots need parity to survive the loss of a node
    lean: bool = False  # lean mode: a snapshot needs the previous one's parity first
    groups: int = 1  # the replica groups, which hold the same state and wait for each other
    mtbf: Mtbf = NO_MTBF  # the mean times between failures; if unknown, the whole budget is used
    two_slots: bool = False  # a rank has only two slots, whether or not parity is needed
    # The checkpoint interval that the failure rate allows; 0 means the configured one.
    checkpoint_every_s: float = 0.0


class Budget:
    """One rank's intervals.  They change only when the costs have changed by more than noise.

    ``runtime/step/observers/budget.py`` calls :meth:`choose` in the training thread, and sends the
    result as a wish.  The job follows the longest intervals of any rank (``schedule.py``).
    """

    def __init__(self, config: FtrainConfig) -> None:
        self.every = 1  # the steps between snapshots; NEVER means only for checkpoints
        self.parity_every = 1  # the steps between parity rounds; 0 with two slots
        self.settled = False  # False during a trial, and before the first choice
        self._config = config

    def choose(self, costs: Costs, needs: Needs, snapshots: int) -> None:
        """Update the intervals from ``costs``.  ``snapshots`` is how many have been measured."""
        every, parity_every = _with_least_loss(costs, needs, *self._affordable(costs, needs))
        update_steps = costs.update_steps

        # While other replica groups hold the same state, snapshots are this far apart anyway.
        replicated_steps = 0.0
        if needs.groups > 1:
            replicated_steps = self._config.snapshot.replicated_every_s / costs.step_s
        shortest = max(update_steps, replicated_steps)

        self.settled = not self._needs_trial(costs, needs, snapshots, shortest)
        if not self.settled:
            every = max(_TRIAL_UPDATES * update_steps, _TRIAL_DURATIONS * costs.snapshot.steps)
            parity_every = max(parity_every, _TRIAL_DURATIONS * _round_cost(costs).steps)
        elif every <= shortest:
            every = 1  # no limit is needed

        if self._needs_gaps(costs, needs, max(every, parity_every, update_steps)):
            parity_every = max(parity_every, _round_cost(costs).steps + update_steps)
        if parity_every <= every:
            parity_every = 1  # every snapshot gets parity

        self.every = _with_hysteresis(self.every, every, update_steps)
        self.parity_every = _with_hysteresis(self.parity_every, parity_every, update_steps)
        if needs.lean or needs.two_slots:
            self.parity_every = 0

    def share(self, costs: Costs, needs: Needs, every: int, parity_every: int) -> float:
        """Return the share of the time that protection takes with these intervals."""
        every = max(every, costs.update_steps)

        # Snapshots per step: the regular ones, and those for checkpoints.
        rates = 1 / every, 1 / self._checkpoint_steps(costs, needs)
        # With two slots, a checkpoint shares its snapshot with a regular one.
        rate = max(rates) if needs.lean or needs.two_slots else sum(rates)
        rate = min(rate, 1 / costs.update_steps)

        lost_s = costs.bookkeeping_s + costs.snapshot.seconds * rate
        if needs.parity:
            round_rate = rate if needs.lean else min(rate, 1 / parity_steps(every, parity_every))
            lost_s += _round_cost(costs).seconds * round_rate
        return lost_s / (costs.step_s + lost_s)

    def _needs_trial(self, costs: Costs, needs: Needs, snapshots: int, shortest: float) -> bool:
        """Whether the snapshots' unmeasured cost could call for an interval above ``shortest``.

        At worst, all of their background work is lost to training.
        """
        snapshot = costs.snapshot
        if snapshot.compared or snapshots > _TRIAL_SNAPSHOTS:
            return False
        worst_case = replace(snapshot, seconds=snapshot.seconds + snapshot.background_s)
        return self._affordable(replace(costs, snapshot=worst_case), needs)[0] > shortest

    def _needs_gaps(self, costs: Costs, needs: Needs, parity_every: float) -> bool:
        """Whether parity rounds need steps without a round between them, to measure their cost.

        They do if, at the worst cost, an interval of ``parity_every`` would exceed the budget.
        """
        parity = costs.parity
        if not needs.parity or parity is None:
            return False
        worst_case = replace(parity, seconds=parity.seconds + parity.background_s)
        return self._affordable(replace(costs, parity=worst_case), needs)[1] > parity_every

    def _affordable(self, costs: Costs, needs: Needs) -> tuple[float, float]:
        """Return the shortest intervals of snapshots and of parity that stay within the budget."""
        share = self._config.snapshot.budget
        if share >= 1:
            return 1, 1

        # The seconds that may be spent per step.  Replica groups wait for each other, so each gets
        # only its part of them.
        total_s = _AIM * share / (1 - share) * costs.step_s
        available_s = max(total_s - costs.bookkeeping_s, _SHARE_MIN * total_s) / needs.groups
        snapshot_s = costs.snapshot.seconds
        update_steps = costs.update_steps
        parity_s = _round_cost(costs).seconds if needs.parity else 0.0
        # If not every update can have a snapshot, checkpoints need snapshots of their own.
        if snapshot_s + parity_s > available_s * update_steps:
            available_s -= snapshot_s / self._checkpoint_steps(costs, needs)
        if available_s <= 0:
            return NEVER, NEVER

        # Begin with a parity round for every snapshot.  If the rounds would then take more than
        # their share, give each kind of work an interval of its own.
        every = (snapshot_s + parity_s) / available_s
        parity_every = every
        if needs.lean:
            every = max(every, _LEAN_ROUNDS * _round_cost(costs).steps)
        elif parity_s * (1 - _PARITY_SHARE) > snapshot_s * _PARITY_SHARE:
            every = max(update_steps, snapshot_s / (available_s * (1 - _PARITY_SHARE)))
            parity_every = parity_s / (available_s - snapshot_s / every)

        # With a shorter interval, a snapshot would wait for the one before it.
        every = max(every, costs.snapshot.steps - update_steps)
        # Snapshots that are as rare as checkpoints add nothing to the checkpoints' own.
        if every > update_steps and every >= self._checkpoint_steps(costs, needs):
            return NEVER, NEVER
        return every, parity_every

    def _checkpoint_steps(self, costs: Costs, needs: Needs) -> float:
        """Return the steps between checkpoints; infinite if there are none."""
        config = self._config.checkpoint
        if not config.enabled:
            return math.inf
        return config.every_steps or max(config.every_s, needs.checkpoint_every_s) / costs.step_s


def parity_steps(every: int, parity_every: int) -> int:
    """Return the actual steps between parity rounds: a whole number of snapshot intervals."""
    return max(1, -(-parity_every // every)) * every


def snapshot_cost_s(costs: Costs, needs: Needs) -> float:
    """Return the training time that one more snapshot takes, with its parity round in lean mode."""
    has_round = needs.parity and needs.lean
    return costs.snapshot.seconds + _round_cost(costs).seconds * has_round


def scrub_interval_s(least_s: float, node_mtbf_s: float) -> float:
    """Return the default time between two scrubs, which check a snapshot and parity for damage.

    The result is at least ``least_s``.  ``node_mtbf_s`` is the mean time between losses of a node.
    """
    return max(least_s, min(_SCRUB_SHARE * node_mtbf_s, _SCRUB_S_MAX))


def _with_least_loss(
    costs: Costs, needs: Needs, every: float, parity_every: float
) -> tuple[float, float]:
    """Return both intervals, each lengthened to Young's optimum if it is shorter than that.

    The optimum is the square root of 2 × cost × MTBF.  Snapshots help after any failure, and parity
    only after the loss of a node.
    """

    def best_steps(cost_s: float, mtbf_s: float) -> float:
        return math.sqrt(2 * cost_s * needs.groups * mtbf_s) / costs.step_s

    parity_s = _round_cost(costs).seconds * needs.parity
    best = best_steps(snapshot_cost_s(costs, needs), needs.mtbf.any_s)
    # The intervals are rounded up later, to whole updates and to whole snapshot intervals.
    # Subtracting half a unit turns that into rounding to the nearest.
    every = max(every, best - costs.update_steps / 2)
    return every, max(parity_every, best_steps(parity_s, needs.mtbf.node_s) - every / 2)


def _round_cost(costs: Costs) -> Cost:
    """Return the cost of a parity round, taken to be a snapshot's until one round has ended."""
    return costs.parity or costs.snapshot


def _with_hysteresis(current: int, wanted: float, update_steps: int) -> int:
    """Return ``wanted`` rounded up to whole updates, or ``current`` if that is close enough."""
    if wanted <= 1:
        return 1
    rounded = min(NEVER, math.ceil(wanted / update_steps) * update_steps)
    too_long = wanted < _SHORTEN_BELOW * (current - update_steps)
    too_short = current < _LENGTHEN_BELOW * wanted
    return rounded if too_long or too_short else current
