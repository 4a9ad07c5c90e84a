"""The fault-injection test mode in a fleet: a fault hits one replica group, or the coordinator."""

from __future__ import annotations

import random
import re
from pathlib import Path
from typing import Any

import pytest
from test_replica_groups import SCRIPT, Fleet

from ftrain.comms.monitoring.events import read_events
from ftrain.configs.schema import FaultsConfig, public_name
from ftrain.launch.cli import main
from ftrain.recovery.injection.injector import with_replay


def steps_recomputed(fleet):
    """From each group's summary, which has no such figure without an incident."""
    summaries = re.findall(r"summary: .*", fleet.shown)
    counts = (re.search(r"(\d+) steps? recomputed", line) for line in summaries)
    return [int(count[1]) if count else 0 for count in counts]


def struck(fleet: Fleet) -> list[dict[str, Any]]:
    """By the injectors' accounts, in the order of time."""
    events = [e for log in fleet.folder.glob("run/*/faults.jsonl") for e in read_events(log)]
    return sorted((e for e in events if e["kind"] == "fault_end"), key=lambda e: e["struck_ns"])


@pytest.mark.end_to_end
def test_one_group_is_killed_while_the_coordinator_is_kept_down(tmp_path: Path) -> None:
    faults = "faults.schedule=[{kind:fleet_coordinator,at_step:10,down_s:2.5}]"
    options = (faults, "faults=kill_rank", "faults.at_step=20")
    fleet = Fleet(
        tmp_path, 2, "--small", "--steps", "45", "--pause", "0.02", "--groups", "2", options=options
    )
    shown = fleet.finish()
    assert fleet.process.returncode == 0, shown
    fleet.require_agreement(45)
    down, kill = struck(fleet)
    assert (down["fault"], kill["fault"]) == ("fleet_coordinator", "sigkill")
    victim, other = fleet.rows(kill["group"]), fleet.rows(1 - kill["group"])
    assert [len({row["pid"] for row in rows}) for rows in (victim, other)] == [2, 1]
    assert other[kill["step"] + 3]["at_s"] > down["struck_ns"] / 1e9 + 2.4
    replay = FaultsConfig(replay=str(tmp_path / "run"))
    assert {fault.group for fault in with_replay(replay, ()).schedule} == {-1}
    again = {fault.kind: fault for fault in with_replay(replay, (0, 1)).schedule}
    assert sorted(again) == ["fleet_coordinator", "sigkill"]
    assert (again["sigkill"].group, again["sigkill"].at_step) == (kill["group"], kill["step"])


@pytest.mark.end_to_end
def test_two_state_transfers_in_one_incident_recompute_nothing(tmp_path: Path) -> None:
    """It loses its memory, and dies again in its first step."""
    faults = "faults.schedule=[{kind:node,at_step:20,group:1}]"
    script = ("--small", "--steps", "45", "--pause", "0.02", "--groups", "2")
    fleet = Fleet(tmp_path, 2, *script, "--die", "1:0:resumed", options=(faults,))
    line = r"Restarted at the fleet's step \d+ in [\d.]+ s; 0 steps recomputed"
    assert re.search(line, fleet.finish()), fleet.shown
    assert steps_recomputed(fleet) == [0] * 2
    assert [event["fault"] for event in struck(fleet)] == ["node"]
    assert (tmp_path / "out-died-1:0:resumed").exists()
    assert (fleet.process.returncode, fleet.shown.count("Restarted")) == (0, 1), fleet.shown


@pytest.mark.parametrize(
    ("wrong", "sentence"),
    [
        (
            "--replica-groups=2 faults=chaos faults.group=2",
            "group=2 is not in this launch, which has 0, 1",
        ),
        ("--replica-groups=2 faults=kill_rank faults.rank=1", "the job has ranks 0 to 0"),
        ("--join=localhost:1 fleet.group=3 faults.kind=fleet_coordinator", "that this one joins"),
        ("--replica-groups=2 faults.replay=nowhere", "no fault is written there"),
    ],
)
def test_a_wrong_fault_is_refused_before_anything_starts(
    tmp_path: Path, wrong: str, sentence: str, capsys: pytest.CaptureFixture[str]
) -> None:
    launch = ["launch", "--run-dir", str(tmp_path / "run")]
    assert main([*launch, *wrong.split(), str(SCRIPT)]) == 2
    assert sentence in capsys.readouterr().err
    assert not (tmp_path / "run").exists()


@pytest.mark.soak
def test_all_groups_agree_after_every_kind_of_fault(tmp_path: Path, fresh_seed: int) -> None:
    """In random order, on random groups; the first one is spared, so that no step is made twice."""
    kinds = ["sigkill", "sigstop", "segfault", "exit", "exception", "gil_hang", "node"]
    kinds += ["snapshot_manager", "fork_server", "agent", "coordinator", "fleet_coordinator"]
    chance = random.Random(fresh_seed)
    faults = ",".join(
        f"{{kind:{kind},at_step:{100 * (1 + number)},group:{chance.randint(1, 2)}}}"
        for number, kind in enumerate(chance.sample(kinds, len(kinds)))
    )
    print(faults)
    script = ("--small", "--steps", "2000", "--pause", "0.02", "--samples", "32768")
    fleet = Fleet(
        tmp_path,
        3,
        *script,
        options=(f"faults.schedule=[{faults}]", "detection.hang_s=3", "detection.node_lease_s=5"),
    )
    print(fleet.finish(timeout_s=300))
    assert fleet.process.returncode == 0
    assert sorted(public_name(event["fault"]) for event in struck(fleet)) == sorted(kinds)
    fleet.require_agreement(2000)
    assert {*fleet.averaged(range(3), 2000).values()} == {1}
    assert len({row["pid"] for row in fleet.rows(0)}) == 1
    assert steps_recomputed(fleet) == [0] * 3
