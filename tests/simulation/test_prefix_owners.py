"""Two jobs and one prefix, with stalls, late requests, outages and crashes (sim_owners.py)."""

from __future__ import annotations

import os
import shutil
from collections import Counter
from dataclasses import replace

import pytest
import sim_owners
from sim_bucket import FAULTS
from sim_owners import CopyingJob, DirectJob, World

from ftrain.checkpoint.remote import common_history, ownership, store
from ftrain.checkpoint.remote.ownership import PrefixOwnership
from ftrain.checkpoint.remote.protocol.ownership import OwnerRecord
from ftrain.checkpoint.remote.store import RemoteStore

pytestmark = pytest.mark.slow

SEEDS = [range(60), pytest.param(range(60, 1000), marks=pytest.mark.soak)]


@pytest.fixture
def simulate(tmp_path, monkeypatch):
    monkeypatch.setattr(store, "require_object", sim_owners.require_object)
    monkeypatch.setattr(os, "fsync", lambda fd: None)  # no disk loses power here

    def run(kind, seeds, machines=2):
        outcomes = Counter()
        for seed in seeds:
            try:
                outcomes += World(seed, tmp_path / "disks", kind, machines).run()
            except Exception as error:
                error.add_note(f"seed {seed}")
                raise
            shutil.rmtree(tmp_path / "disks")
        print(dict(outcomes))
        return outcomes

    return run


@pytest.mark.parametrize("seeds", SEEDS)
@pytest.mark.parametrize("kind", [DirectJob, CopyingJob])
def test_no_saved_work_is_hidden_or_deleted(simulate, kind, seeds):
    outcomes = simulate(kind, seeds)
    wanted = [*FAULTS, "refused", "takeover", "replaced", "late write", "late delete"]
    if kind is CopyingJob:
        wanted += ["started offline", "caught up", "diverged"]
    assert [name for name in wanted if outcomes[name] < len(seeds) / 10] == []


@pytest.mark.fresh_seed
@pytest.mark.parametrize("kind", [DirectJob, CopyingJob])
def test_three_jobs_with_fresh_seeds(simulate, kind, fresh_seed):
    assert simulate(kind, range(fresh_seed, fresh_seed + 30), machines=3)["takeover"]


@pytest.mark.parametrize("kind", [DirectJob, CopyingJob])
def test_one_machine_never_loses_its_prefix(simulate, kind):
    outcomes = simulate(kind, range(20), machines=1)
    assert outcomes["outage"]
    assert outcomes["refused"] == outcomes["replaced"] == outcomes["diverged"] == 0


def test_a_seed_repeats(simulate):
    assert simulate(CopyingJob, [1]) == simulate(CopyingJob, [1])


def blind_update(place, name, change):
    if (content := change(place.get_tagged(name))) is not None:
        place.put(name, content)


def forgetful_takeover(self, holder, taken_by=OwnerRecord.taken_by):
    return replace(taken_by(self, holder), reserved=0)


def sweep_after_check(self, policy, run_id, sweep=RemoteStore.sweep):
    self.ownership.confirm()
    unchecked = RemoteStore(self.place)
    unchecked.ownership.require = nothing
    return sweep(unchecked, policy, run_id)


def nothing_foreign(local):
    class Everything(set):
        def __contains__(self, digest):
            return True

    return Everything()


def unchecked_when_running(local, remote, *, running, check=common_history._prepare_takeover):
    return not running and check(local, remote, running=False)


def nothing(*arguments):
    return None


# The kind of job, the invariant that breaks, and what is replaced by what.
MUTANTS = {
    "lease ignored": (DirectJob, "lease", OwnerRecord, "left_s", lambda *_: 0),
    "lease never ends": (DirectJob, "progress", OwnerRecord, "left_s", lambda *_: 1),
    "unconditional owner": (DirectJob, "lease", ownership, "update", blind_update),
    "unconditional marks": (DirectJob, "marks", store, "update", blind_update),
    "any token counts": (
        DirectJob,
        "publishing|deleting|history|names",
        PrefixOwnership,
        "_checked",
        lambda self, record, adding: record,
    ),
    "nothing reserved": (
        DirectJob,
        "names|history",
        OwnerRecord,
        "reserving",
        lambda self, _: self,
    ),
    "reservations forgotten": (
        DirectJob,
        "names|history",
        OwnerRecord,
        "taken_by",
        forgetful_takeover,
    ),
    "no check after a manifest": (DirectJob, "publishing", RemoteStore, "renew", nothing),
    "check before listing": (DirectJob, "deleting", RemoteStore, "sweep", sweep_after_check),
    "diverged disk accepted": (
        CopyingJob,
        "history|names",
        common_history,
        "_exchanged",
        nothing_foreign,
    ),
    "offline start accepted": (
        CopyingJob,
        "history|names",
        common_history,
        "_prepare_takeover",
        unchecked_when_running,
    ),
}
# Where the search begins for a mistake that few schedules show.
FIRST_SEEDS = {"check before listing": 321}


@pytest.mark.parametrize("name", MUTANTS)
def test_the_simulation_catches(simulate, monkeypatch, name):
    kind, invariant, *patch = MUTANTS[name]
    monkeypatch.setattr(*patch)
    first = FIRST_SEEDS.get(name, 0)
    with pytest.raises(AssertionError, match=f"^({invariant}):") as caught:
        simulate(kind, range(first, first + 500))
    print(name, *caught.value.__notes__)
