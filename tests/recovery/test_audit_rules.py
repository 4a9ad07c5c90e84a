"""The audit's rules, on simulated ranks whose runs go wrong by a seeded schedule."""

import inspect
import random

import pytest

from ftrain.recovery.protocol import audit
from ftrain.recovery.protocol.audit import Auditor, Run

STEPS = 60


def run_audit(auditors, results):
    """``results`` has each rank's runs; returns the runs and the ranks' verdicts."""
    runs = []
    while True:
        assert len(runs) < len(results)
        runs.append(results[len(runs)])
        votes = [auditor.vote(run) for auditor, run in zip(auditors, runs[-1], strict=True)]
        most = [max(column) for column in zip(*votes, strict=True)]
        verdicts = [auditor.decide(most) for auditor in auditors]
        assert len({one and (one.outcome, one.step, one.rank, one.node) for one in verdicts}) == 1
        if verdicts[0] is not None:
            return runs, verdicts


def faulty(rng, world, number):
    """A wrong run: the ranks at fault, and each rank's result."""
    culprits = rng.sample(range(world), rng.choice([1, 1, min(2, world)]))
    in_gradient = rng.random() < 0.5  # which averaging takes to any rank's state; else the update
    hit = rng.sample(range(world), rng.randint(1, world)) if in_gradient else culprits
    return culprits, [
        Run({"bias": "0", "weight": f"wrong {number}" if r in hit else "0"}, (number + 1) * own)
        for r in range(world)
        for own in [in_gradient and r in culprits]
    ]


def simulate(seed, kind=Auditor):
    rng = random.Random(seed)
    every, per_node, update = rng.randint(1, 7), rng.randint(1, 2), rng.randint(1, 3)
    world = per_node * rng.randint(1, 3)
    rates = rng.choice([(0, 0, 0), (0.1, 0.1, 0.1), (0.4, 0.4, 0.4), (0.7, 0, 0), (0, 0.7, 0)])
    clean = [Run({"bias": "0", "weight": "0"}, 0)] * world
    auditors, outcomes = None, set()
    for step in range(0, STEPS, update):
        if auditors is None:  # a new generation
            auditors = [kind(every, step, rank, rank // per_node) for rank in range(world)]
            last, in_row, off = step, 0, False
        for auditor in auditors:
            auditor.at_boundary(step)
        due = not off and step // every > last // every
        assert {auditor.start for auditor in auditors} == {step if due else None}
        if not due:
            continue
        if (chance := rng.random()) < 0.1:  # a kill
            auditors = None
            continue
        if chance < 0.2:
            for auditor in auditors:
                auditor.postpone()
            continue
        faults = {n: faulty(rng, world, n) for n in range(3) if rng.random() < rates[n]}
        planned = [faults[n][1] if n in faults else clean for n in range(3)]
        runs, verdicts = run_audit(auditors, planned)
        verdict, last = verdicts[0], step
        wrong = [n for n in faults if n < len(runs)]
        in_row = in_row + 1 if wrong == [0] else 0
        expected = ["equal", "unsaved" if in_row == 3 else "corrupt", "nondeterministic"]
        assert (verdict.outcome, verdict.step) == (expected[min(2, len(wrong))], step)
        assert len(runs) == (3 if wrong else 2)
        assert len(wrong) > 1 or runs[-1] == clean
        nodes = {r // per_node for r in faults[wrong[0]][0]} if verdict.outcome == "corrupt" else ()
        assert verdict.node == (min(nodes) if len(nodes) == 1 else -1)
        assert verdicts[verdict.rank].cause == ("weight" if wrong else "")
        assert f"step {step}" in str(verdict)
        off = verdict.outcome in ("unsaved", "nondeterministic")
        outcomes.add(verdict.outcome)
    return outcomes


def test_ranks_agree_keep_the_sound_result_and_name_only_the_faulty_node():
    outcomes = set().union(*map(simulate, range(400)))
    assert outcomes == {"equal", "corrupt", "nondeterministic", "unsaved"}


MUTANTS = {
    "no third run": ("len(states) < 2", "len(states) < 1"),
    "a fourth run": ("len(states) < 2", "len(states) < 3"),
    "audits the restored step": ("= self._after(step)", "= step"),
    "blames the state": ("owns[wrong] if owns[wrong][0] != _NOBODY else ", ""),
    "blames one of two nodes": ("last if -first == last else -1", "last"),
    "blames by the sound run": ("owns[wrong] if owns[wrong][0]", "owns[0] if owns[0][0]"),
    "stays on": ("if verdict.outcome.ends_audits", "if False"),
    "never forgives": ("step=self.start), 0", "step=self.start), self._outvoted"),
    "counts second runs": ("if wrong == 0 else 0", "if True else 0"),
    "forgets a postponed audit": ("step >= self._due", "step == self._due"),
}


@pytest.mark.parametrize("name", MUTANTS)
def test_the_simulation_catches_a_mutant(name):
    source, (old, new) = inspect.getsource(Auditor), MUTANTS[name]
    assert source.count(old) == 1
    names = dict(vars(audit))
    exec(source.replace(old, new), names)
    with pytest.raises(AssertionError):
        list(map(simulate, range(400), [names["Auditor"]] * 400, strict=False))
