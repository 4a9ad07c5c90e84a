"""What the coordinator says while it waits for the newest state, and how histories compare."""

import pytest

from ftrain.comms.fleet.protocol.coordinator import FleetCoordinator, Phase
from ftrain.comms.fleet.protocol.history import UNRECORDED, Position, branched, loses_steps
from ftrain.comms.fleet.protocol.messages import FleetHard, GroupState, KnownStep, PeerStatus
from ftrain.comms.fleet.protocol.peers import Limits
from ftrain.comms.fleet.protocol.place import Place


def arrive(machine, peer, state, sequence=1):
    machine.connected(peer, 2)
    machine.receive(PeerStatus(peer, 2, sequence, Place(peer, 2, "", "", ""), state=state))
    return machine.ready()


def coordinator(*known):
    return FleetCoordinator(hard=FleetHard(steps=known), limits=Limits(join_ticks=50), founders=[0])


@pytest.mark.parametrize(
    ("known", "text"),
    [
        (KnownStep(1, 1, 1986), "replica group 1, which had reached step 1986"),
        (KnownStep(1, 1, 90, training=True), "replica group 1, which trained last"),
        (KnownStep(1, 1, 500, True), "replica group 1, which trained last, to step 500 or further"),
    ],
)
def test_the_wait_names_the_group_and_ends_after_the_join_timeout(known, text):
    machine = coordinator(known)
    told = dict(arrive(machine, 0, GroupState(103)).messages)
    (wait,) = machine.waits(1.0)
    assert wait.what == f"{text}, while the groups that are here have step 103"
    assert (wait.left_s, wait.key, wait.routine) == (50, "fleet.join_timeout_s", False)
    assert told[0].reason == f"it waits for {wait.what}"
    for _ in range(50):
        assert machine.phase is Phase.GATHERING
        machine.tick()
    assert machine.phase is Phase.PREPARING
    (said,) = machine.ready().effects
    assert f"no longer waits for {wait.what}" in said.notice.text


def test_the_wait_ends_when_the_group_returns_without_its_state():
    machine = coordinator(KnownStep(1, 1, 1986))
    arrive(machine, 0, GroupState(103))
    arrive(machine, 1, GroupState(0))
    assert machine.phase is Phase.PREPARING


def test_a_program_that_names_no_step_waits_for_nobody():
    machine = coordinator(KnownStep(1, 1, 1986))
    arrive(machine, 0, GroupState())
    assert machine.phase is Phase.PREPARING


def test_a_training_groups_steps_cause_no_write():
    machine = coordinator()
    assert arrive(machine, 0, GroupState(5, trains=True)).hard_state is not None
    assert arrive(machine, 0, GroupState(900, trains=True), sequence=2).hard_state is None


def test_states_of_earlier_releases_count_as_one_history():
    fleet = Position(branched(UNRECORDED, 7, 500), 800)
    assert not loses_steps(Position(UNRECORDED, 400), 400, fleet)
    assert loses_steps(Position(UNRECORDED, 600), 600, fleet)
    assert loses_steps(Position(UNRECORDED, 400), 400, Position(branched((), 7, 0), 800))


def test_a_history_is_bounded_and_what_it_has_forgotten_counts_as_another():
    first = history = branched((), 1, 0)
    for number in range(2, 500):
        history = branched(history, number, 100 + number)
    assert len(history) < 100
    assert loses_steps(Position(first, 50), 50, Position(history, 900))
