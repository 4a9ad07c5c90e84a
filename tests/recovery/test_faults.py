"""The catalogue of faults, and those that a rank commits on itself."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator

import pytest

from ftrain.comms.errors import ConfigError
from ftrain.comms.monitoring.telemetry import Phase, TelemetryPage, Word
from ftrain.configs.schema import FaultConfig, FaultsConfig, FleetConfig
from ftrain.recovery.injection.faults import (
    CATALOGUE,
    FaultKind,
    InjectedFault,
    arm,
    assign_faults,
    check_fault,
    check_schedule,
    fire_in_rank,
    parse_fault,
    poll_fault,
)


@pytest.fixture
def page() -> Iterator[TelemetryPage]:
    fd = TelemetryPage.create()
    page = TelemetryPage(fd)
    page.clear()
    yield page
    page.close()
    os.close(fd)


@pytest.mark.parametrize("kind", CATALOGUE)
def test_every_kind_of_fault_can_be_asked_for(kind: str) -> None:
    fault = FaultConfig(kind=kind, at_step=3)
    assert check_fault(fault, nodes=2, world_size=4, fleet=FleetConfig(groups=2)).name == kind


@pytest.mark.parametrize(
    ("words", "complaint"),
    [
        ("kind=sigkil at_step=1", "kind='sigkil' is none of sigkill, sigstop"),
        ("kind=sigkill", "set exactly one of at_step, at_s and mtbf_s, not 0"),
        ("kind=sigkill at_step=1 at_s=2", "set exactly one of at_step, at_s and mtbf_s, not 2"),
        ("kind=sigkill at_step=1 phase=backward", "phase='backward' is none of any, forward_"),
        ("kind=sigkill at_step=1 rank=4", "rank=4, but the job has ranks 0 to 3"),
        ("kind=node at_step=1 node=2", "node=2, but the job has nodes 0 to 1"),
        ("kind=exit at_step=1 node=1 rank=3", "set rank or node, not both"),
        ("kind=coordinator at_step=1 rank=1", "there is one coordinator"),
        ("kind=fleet_coordinator at_step=1", "this job has no replica groups"),
        ("kind=sigkill at_step=1 group=0", "this job has no replica groups"),
        ("kind=sigkill mtbf_s=1 count_max=0", "count_max must be 1 or more"),
        ("kind=sigkill at_step=1 resume_s=1", "resume_s belongs to sigstop"),
        ("kind=sigkill at_step=1 down_s=1", "down_s belongs to coordinator"),
        ("kind=skip_collective at_step=1 phase=boundary", "it happens in forward_backward"),
        ("slow_rank at_step=1 phase=optimizer", "its place in the step is fixed"),
        ("slow_rank at_step=1 factor=1", "factor must be more than 1"),
        ("slow_loader at_step=1 factor=nan", "factor must be more than 1"),
        ("slow_rank at_step=1 duration_s=0", "duration_s must be more than 0"),
        ("bad_node at_step=1 duration_s=inf", "duration_s must be more than 0"),
        ("bad_node at_step=1 duration_s=nan", "duration_s must be more than 0"),
        ("bit_flip at_step=1 duration_s=2", "duration_s belongs to slow_rank, slow_loader"),
        ("slow_link at_step=1 factor=2", "factor belongs to slow_rank, slow_loader"),
        ("slow_link at_step=1 bytes_per_s=0", "bytes_per_s must be 1 to"),
        ("cut_link at_step=1 period_s=1", "period_s belongs to flapping_link"),
        ("flapping_link at_step=1 period_s=0", "period_s must be at least 0.1"),
        ("cut_link at_step=1 direction=up", "direction must be one of send, receive, both"),
        ("cut_link at_step=1 node=0 peer=2", "peer=2, but the job has nodes 0 to 1"),
        ("cut_link at_step=1 node=1 peer=1", "set node to the other"),
        ("cut_link at_step=1 peer=1", "set node to the other"),
    ],
)
def test_bad_fault_is_one_sentence(words: str, complaint: str) -> None:
    fault = parse_fault(words.split())
    with pytest.raises(ConfigError) as caught:
        check_schedule(FaultsConfig(schedule=(fault,)), nodes=2, world_size=4)
    assert complaint in str(caught.value)
    assert "\n" not in str(caught.value)


def test_fault_now_needs_no_time() -> None:
    fault = parse_fault(["sigstop", "rank=1", "resume_s=0.5"])
    assert fault == FaultConfig(kind="sigstop", rank=1, resume_s=0.5)
    check_fault(fault, nodes=1, world_size=2, now=True)
    with pytest.raises(ConfigError, match="at most one"):
        check_fault(FaultConfig(kind="exit", at_step=1, at_s=1), nodes=1, world_size=1, now=True)


@pytest.mark.parametrize(
    ("words", "complaint"),
    [("rank=1", "needs kind="), ("kind=exit rnk=1", "'rnk' is no key"), ("exit rank=x", "rank")],
)
def test_unreadable_fault_is_one_sentence(words: str, complaint: str) -> None:
    with pytest.raises(ConfigError, match=complaint):
        parse_fault(words.split())


def test_armed_fault_waits_for_step_and_phase_and_fires_once(page: TelemetryPage) -> None:
    assert poll_fault(page, 5, Phase.STEP) is None
    arm(page, FaultKind.EXCEPTION, 5, Phase.OPTIMIZER)
    assert poll_fault(page, 4, Phase.OPTIMIZER) is None
    assert poll_fault(page, 5, Phase.STEP) is None
    with pytest.raises(InjectedFault, match="asked for"):
        poll_fault(page, 6, Phase.OPTIMIZER)
    assert poll_fault(page, 6, Phase.OPTIMIZER) is None
    assert page[Word.FAULT_FIRED_NS] > 0
    page.clear()  # the agent makes room for the next process before the injector has looked
    assert page[Word.FAULT_FIRED_NS] > 0
    assert (page[Word.FAULT_FIRED_STEP], page[Word.FAULT_FIRED_PHASE]) == (6, Phase.OPTIMIZER)


def test_armed_fault_is_forgotten_with_its_process(page: TelemetryPage) -> None:
    arm(page, FaultKind.EXIT)
    page.clear()
    assert poll_fault(page, 0, Phase.STEP) is None


def test_collective_is_skipped_in_the_step_only(page: TelemetryPage) -> None:
    arm(page, FaultKind.SKIP_COLLECTIVE)
    assert poll_fault(page, 1, Phase.BOUNDARY) is None
    assert poll_fault(page, 1, Phase.STEP) is FaultKind.SKIP_COLLECTIVE
    assert poll_fault(page, 1, Phase.STEP) is None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "code"),
    [
        (FaultKind.SEGFAULT, -signal.SIGSEGV),
        (FaultKind.EXIT, 3),
        (FaultKind.SIGKILL, -signal.SIGKILL),
        (FaultKind.EXCEPTION, 1),
    ],
)
def test_process_ends_as_the_fault_says(kind: FaultKind, code: int) -> None:
    script = "import sys; from ftrain.recovery.injection.faults import *\n"
    script += "fire_in_rank(FaultKind(int(sys.argv[1])))"
    command = [sys.executable, "-c", script, str(int(kind))]
    assert subprocess.run(command, capture_output=True, timeout=30).returncode == code


def test_fault_from_outside_is_refused_inside() -> None:
    with pytest.raises(ConfigError, match="node is not a fault that a rank commits"):
        fire_in_rank(FaultKind.NODE)


def test_polling_without_an_armed_fault_changes_nothing(page: TelemetryPage) -> None:
    before = [page[word] for word in Word]
    assert all(poll_fault(page, 1, phase) is None for phase in Phase)
    assert [page[word] for word in Word] == before


def test_a_fault_hits_one_group_of_a_fleet() -> None:
    schedule = parse_fault(["sigkill", "at_step=5"]), parse_fault(["agent", "at_s=1", "group=6"])
    seeded = [FaultsConfig(schedule=schedule, seed=seed) for seed in range(30)]
    dealt = [assign_faults(faults, (4, 5, 6)) for faults in seeded]
    assert {tuple(fault.group for fault in one.schedule) for one in dealt} == {
        (4, 6),
        (5, 6),
        (6, 6),
    }
    assert dealt == [assign_faults(faults, (4, 5, 6)) for faults in seeded]


@pytest.mark.parametrize("count", [1, 2, 7, 1_000_000])
def test_rate_and_number_of_faults_are_those_of_the_whole_fleet(count: int) -> None:
    schedule = (FaultConfig(kind="node", mtbf_s=40, count_max=count),)
    dealt = assign_faults(FaultsConfig(schedule=schedule), range(3)).schedule
    assert len({fault.group for fault in dealt}) == min(count, 3)
    assert sum(fault.count_max for fault in dealt) == count
    assert sum(1 / fault.mtbf_s for fault in dealt) == pytest.approx(1 / 40)
