"""The repair of corrupt replicas under seeded schedules, judged by which states are really bad."""

import random
from dataclasses import replace

import pytest

from ftrain.checkpoint.protocol.marks import Mark
from ftrain.checkpoint.protocol.retention import Retention
from ftrain.comms.protocol.diagnosis_messages import FIRST_COMPARISONS, ReplicaDigest
from ftrain.comms.protocol.messages import VersionId
from ftrain.recovery.protocol.diagnosis.corruption import CorruptionRules
from ftrain.recovery.protocol.repair import RepairState

TOTAL = 60
CAUSES = ("transient", "node", "script", "on purpose")


def simulate(seed, state):
    """Three replicas, one checkpoint kept, digests that arrive late, and crashes."""
    rng = random.Random(seed)
    cause, spare = CAUSES[seed % 4], rng.random() < 0.5
    bad_step = rng.randint(1, 2) if cause == "on purpose" else rng.randint(12, TOTAL)
    every, save_every = rng.choice([5, 10, 100]), rng.choice([3, 7, 10])
    nodes, saved, start, struck = [0, 1, 2], {}, 0, False  # saved: whether each is corrupt
    compared = 0  # the newest checkpoint that was known to be sound at a sweep
    for epoch in range(1, 8):
        state = state.began(epoch, start)
        rules, late, corrupt = CorruptionRules(dict(enumerate(nodes))), [], False
        crash = rng.randint(5, 11) if epoch == 1 and cause != "on purpose" and seed % 3 else 0
        for step in range(start + 1, TOTAL + 1):
            again = cause != "transient" and (cause != "node" or 2 in nodes)
            if step == bad_step and (again or not struck):
                corrupt = struck = True
            if step - start <= FIRST_COMPARISONS or step % every == 0 or step == TOTAL:
                late += [ReplicaDigest(r, step, 0, 3, int(corrupt and r == 2)) for r in range(3)]
            while late and (step in (TOTAL, crash) or step - late[0].step > rng.randint(0, 2)):
                verdict = rules.digest(late.pop(0))
                state = state.equal(epoch, *rules.agreement) if rules.agreement else state
                state = state.differ(epoch, verdict) if verdict else state
            if step % save_every == 0:
                saved[epoch, step] = corrupt
                compared = max((s for _, s in saved if s <= state.agreed), default=compared)
                pins = () if state.pin is None else (state.pin,)
                saved = {key: saved[key] for key in Retention(1, pins=pins).kept(saved)}
            if step == crash or state.failures(epoch, 0):
                break
        else:
            assert corrupt == (cause == "on purpose"), "a corrupt run ended as a success"
            assert epoch == 1 or cause != "on purpose"
            return
        if state.going_back:
            mark = Mark(state.epoch, state.agreed, "")
            saved = {key: bad for key, bad in saved.items() if not mark.covers(VersionId(*key))}
            nodes = [0, 1, 3] if spare and state.tries == 2 else nodes
            assert not any(saved.values()), "a corrupt checkpoint is unmarked"
            assert max(saved, default=(0, 0))[1] >= compared, "the last sound checkpoint is gone"
        start = max(saved, default=(0, 0))[1]
        state = state.equal(epoch, TOTAL, 9) if state.going_back else state  # a late message
        if state.has_failed(nodes, 2):
            assert cause == "script" or (cause == "node" and not spare), "it stopped too early"
            return
    raise AssertionError("it goes back for ever")


def test_a_run_ends_sound_or_stops_with_a_sound_checkpoint():
    for seed in range(600):
        simulate(seed, RepairState())


class NoPin(RepairState):
    pin = None


class NeverStops(RepairState):
    def has_failed(self, nodes, tries_max):
        return False


class NoTryForTheSpare(RepairState):
    def has_failed(self, nodes, tries_max):
        return self.going_back and self.tries >= tries_max


class HearsOldGenerations(RepairState):
    def _listens(self, epoch):
        return not self.on_purpose


class AnyAgreementIsProgress(RepairState):
    def equal(self, epoch, step, comparisons):
        state = RepairState.equal(self, epoch, step, comparisons)
        return state if state.going_back else replace(state, tries=0)


class TrustsOneComparison(RepairState):
    def equal(self, epoch, step, comparisons):
        return RepairState.equal(self, epoch, step, FIRST_COMPARISONS)


@pytest.mark.parametrize("mutant", RepairState.__subclasses__())
def test_mutants_are_caught(mutant):
    with pytest.raises(AssertionError):
        list(map(simulate, range(600), [mutant()] * 600, strict=False))
