"""What the watchdog must say, and what it must not; each scenario asserts."""

from __future__ import annotations

import random

from watchdog_world import World, named

from ftrain.comms.protocol.messages import EarlierHangs
from ftrain.comms.protocol.phases import Phase, Where
from ftrain.configs.schema import DetectionConfig

WAIT = {"where": Where.COLLECTIVE, "collectives": 21}  # joined one of step 10's two collectives
MISSING = {"where": Where.COLLECTIVE, "collectives": 20}
INSIDE = {"where": Where.BACKWARD, "collectives": 21}
SHORT = DetectionConfig(poll_s=0.5, user_warn_s=4, gil_busy_s=6, user_stall_s=10)


def stopped_is_noticed_within_the_limit() -> None:
    world = World()
    world.set(0, **WAIT)
    world.run(1)
    world.set(1, state="T")
    assert named(world.run(3)) == [(1, "stopped", "restart")]
    assert world.verdicts[0][0] <= 1 + 2.75


def stopped_in_a_declared_phase_too() -> None:
    world = World()
    world.set(1, state="T", phase=Phase.DECLARED)
    assert named(world.run(3)) == [(1, "stopped", "restart")]


def continued_in_time_is_let_off() -> None:
    world = World()
    for _ in range(5):
        world.set(1, state="T")
        assert world.run(1.5) == []
        world.set(1, state="S")
        assert world.run(0.5) == []


def continued_with_the_gil_held_counts_from_then() -> None:
    world = World()
    world.beating[1] = False
    world.set(1, state="T")
    assert world.run(2) == []
    world.set(1, state="S")
    assert world.run(2) == []
    assert named(world.run(1)) == [(1, "gil", "restart")]


def the_limit_grows_with_the_step() -> None:
    world = World(median_s=2.0)  # limit 20 s
    world.set(1, state="T")
    assert world.run(14.5) == []
    assert named(world.run(5)) == [(1, "stopped", "restart")]


def gil_held_asleep_is_noticed() -> None:
    world = World()
    world.set(0, **WAIT)
    world.run(1)
    world.beating[1] = False
    world.busy_elsewhere[1] = 0.01  # threads that ask for the GIL
    assert named(world.run(3)) == [(1, "gil", "restart")]


def gil_held_in_an_unsampled_place_blames_nobody_else() -> None:
    world = World()
    world.set(0, step=11, boundaries=((10, 20), (11, 22)), collectives=23, where=Where.COLLECTIVE)
    world.set(1, **WAIT)
    world.beating[1] = False
    assert named(world.run(3)) == [(1, "gil", "restart")]


def gil_held_with_io_is_a_save() -> None:
    world = World()
    world.set(0, **WAIT)
    world.beating[1] = False
    world.writing[1] = 1_000_000
    assert world.run(10) == []
    world.beating[1] = True
    world.writing[1] = 0
    assert world.run(2) == []


def gil_held_with_cpu_is_a_long_call() -> None:
    for share in ("busy", "busy_elsewhere"):
        world = World(config=DetectionConfig(user_warn_s=1000))
        world.beating[1] = False
        getattr(world, share)[1] = 0.5
        assert world.run(55) == []
        assert named(world.run(7)) == [(1, "gil", "restart")]


def gil_held_with_cpu_after_a_long_quiet_time_too() -> None:
    world = World()
    world.set(1, phase=Phase.DECLARED)
    world.run(200)
    world.set(1, phase=Phase.STEP)
    world.beating[1], world.busy[1] = False, 1.0
    assert world.run(20) == []


def gil_held_in_disk_wait_is_a_long_call() -> None:
    world = World()
    world.set(1, state="D")
    world.beating[1] = False
    assert world.run(10) == []


def no_beat_before_the_session() -> None:
    world = World()
    for rank in range(2):
        world.set(rank, phase=Phase.STARTING, step=0, steps_done=0, gil_beat=0, boundaries=())
        world.beating[rank] = False
    assert world.run(29) == []


def work_outside_the_steps_may_take_any_time() -> None:
    for phase in (Phase.STARTING, Phase.UNTRACKED):
        world = World(config=DetectionConfig(user_warn_s=3, user_stall_s=5))
        for rank in range(2):
            world.set(rank, phase=phase)
        assert world.run(10) == []
        world.set(1, state="T")
        assert named(world.run(3)) == [(1, "stopped", "restart")]


def a_restore_stalls_only_when_it_does_nothing() -> None:
    world = World(config=DetectionConfig(user_warn_s=100, user_stall_s=5))
    world.set(0, phase=Phase.UNTRACKED)
    world.set(1, phase=Phase.RESTORING)
    world.writing[1] = 1_000_000
    assert world.run(10) == []
    world.writing[1] = 0
    assert named(world.run(6)) == [(1, "stall", "restart")]


def a_restore_may_take_any_time_only_while_its_bytes_arrive() -> None:
    world = World(config=DetectionConfig(poll_s=0.5, user_warn_s=1000, user_stall_s=2))
    world.set(0, phase=Phase.UNTRACKED)
    for count in range(100):
        world.set(1, phase=Phase.RESTORING, restore_progress=count)
        assert world.run(1) == []
    world.set(1, state="D")
    assert world.run(65) == []
    assert named(world.run(10)) == [(1, "stall", "restart")]


def a_rank_that_writes_a_checkpoint_is_never_restarted_for_slowness() -> None:
    world = World(config=DetectionConfig(user_warn_s=3, user_stall_s=5))
    world.set(0, **WAIT | {"phase": Phase.SAVING})
    world.set(1, phase=Phase.SAVING)
    world.writing[1] = 1_000_000
    assert world.run(10) == []
    world.writing[1] = 0
    assert named(world.run(10)) == [(1, "stall", "warn")]


def an_unwatched_gap_is_nobodys_fault() -> None:
    world = World()
    world.run(1)
    for rank in range(2):
        world.set(rank, **WAIT)
        world.beating[rank] = False
    world.jump(120)  # the machine was suspended: nobody ran, and nobody looked
    assert world.look() == []
    for rank in range(2):
        world.beating[rank] = True
    assert world.run(0.5) == []


def a_skipped_collective_is_noticed_at_once() -> None:
    world = World(ranks=4)
    world.run(1)
    for rank in range(4):
        world.step(rank, collectives=1 if rank == 2 else 2)
    assert named(world.run(0.25)) == [(2, "desync", "restart")]
    for rank in range(4):
        world.step(rank)
    assert world.run(0.5) == []  # said once


def of_two_the_one_that_left_out_is_blamed() -> None:
    world = World()
    world.step(0)
    world.step(1, collectives=1)
    assert named(world.run(0.25)) == [(1, "desync", "restart")]


def an_added_collective_is_noticed() -> None:
    world = World(ranks=3)
    for rank in range(3):
        world.step(rank, collectives=3 if rank == 0 else 2)
    assert named(world.run(0.25)) == [(0, "desync", "restart")]


def counts_wait_for_every_rank() -> None:
    world = World(ranks=3)
    world.step(0, collectives=3)
    world.step(1)
    assert world.run(0.25) == []  # one each: rank 2 decides
    world.step(2)
    assert named(world.run(0.25)) == [(0, "desync", "restart")]


def unknown_counts_say_nothing() -> None:
    world = World()
    for rank in range(2):
        world.set(rank, collectives=-1, boundaries=((10, -1 if rank else 20),))
    assert world.run(5) == []


def counts_of_another_node_count() -> None:
    world = World(ranks=1, group=(0, 1))
    world.watchdog.record_boundary(1, 10, 20)
    world.watchdog.record_boundary(1, 11, 22)
    world.step(0, collectives=1)
    assert named(world.run(0.25)) == [(0, "desync", "restart")]


def missing_from_a_collective_is_noticed() -> None:
    world = World(ranks=3)
    world.set(0, **INSIDE)
    world.set(2, **WAIT)
    world.run(1)
    world.set(1, step=11, collectives=-1, boundaries=(), where=Where.USER)
    world.busy[1] = 1.0
    assert named(world.run(3)) == [(1, "desync", "restart")]


def leaving_the_loop_early_is_noticed() -> None:
    for changes in ({"phase": Phase.FINISHED}, {"alive": False}):
        world = World()
        world.set(0, **WAIT)
        world.set(1, **changes)
        assert named(world.run(3)) == [(1, "desync", "restart")]


def a_later_pipeline_stage_may_be_a_step_ahead() -> None:
    world = World(group=range(4))
    world.set(0, where=Where.PIPELINE)  # waits for a slow stage on another node
    world.set(1, step=11, boundaries=(), where=Where.PIPELINE)
    assert world.run(20) == []


def a_slow_third_rank_excuses_both() -> None:
    world = World(ranks=3)
    world.set(0, **WAIT)
    world.set(1, step=11, boundaries=(), where=Where.COLLECTIVE)
    world.busy[2] = 1.0
    assert world.run(20) == []


def waiting_in_different_collectives_is_noticed() -> None:
    world = World(ranks=3)
    for rank in range(3):
        world.set(rank, **WAIT)
    world.set(1, collectives=20)
    assert named(world.run(3)) == [(1, "desync", "restart")]


def all_waiting_in_the_same_collective_is_a_stall() -> None:
    world = World()
    for rank in range(2):
        world.set(rank, **WAIT)
    found = named(world.run(3))
    assert found == [(0, "stall", "restart"), (1, "stall", "restart")]


def all_asleep_before_the_first_collective_gets_longer() -> None:
    world = World()
    for rank in range(2):
        world.set(rank, where=Where.BACKWARD)  # compiling, perhaps
    assert world.run(29) == []
    assert {kind for _, kind, _ in named(world.run(3))} == {"stall"}


def a_transfer_is_no_stall() -> None:
    world = World()
    for rank in range(2):
        world.set(rank, **WAIT)
    world.busy_elsewhere[0] = 0.3  # the transport's thread
    assert world.run(25) == []


def half_the_group_waits_and_the_rest_is_unseen() -> None:
    world = World(ranks=2, group=range(4))
    for rank in range(2):
        world.set(rank, **WAIT)
    assert world.run(600) == []


def the_first_step_may_take_long() -> None:
    world = World(median_s=0.0)
    for rank in range(2):
        world.set(rank, step=0, steps_done=0, boundaries=((0, 0),), where=Where.BACKWARD)
        world.set(rank, collectives=1)
    assert world.run(590) == []


def an_evaluation_of_twenty_seconds_is_fine() -> None:
    for busy in (0.0, 1.0):
        world = World()
        world.set(0, **WAIT)
        world.busy[1] = busy
        assert world.run(25) == []


def long_user_code_is_warned_about_once_then_restarted() -> None:
    world = World()
    world.set(0, **WAIT)
    assert world.run(29.75) == []
    assert named(world.run(2)) == [(1, "stall", "warn")]
    assert world.run(560) == []
    assert named(world.run(15)) == [(1, "stall", "restart")]


def who_waited_long_is_not_slow_afterwards() -> None:
    world = World()
    world.set(0, **WAIT)
    world.run(500)
    world.verdicts.clear()
    world.set(0, where=Where.USER, collectives=20)
    world.step(0)
    world.step(1)
    assert world.run(25) == []


def declared_and_ended_phases_are_silent() -> None:
    for phase in (Phase.DECLARED, Phase.HOLDING, Phase.STOPPED, Phase.FINISHED):
        world = World()
        for rank in range(2):
            world.set(rank, phase=phase)
            world.beating[rank] = False
        assert world.run(1000) == []


def waiting_for_a_declared_phase_is_silent() -> None:
    world = World()
    world.set(0, **WAIT)
    world.set(1, phase=Phase.DECLARED)
    assert world.run(1000) == []


def switched_off_it_says_nothing() -> None:
    world = World(config=DetectionConfig(enabled=False))
    world.set(1, state="T")
    assert world.run(10) == []


def _restarts(world: World, seconds: float) -> list[tuple[int, str]]:
    return [(v.rank, v.kind) for v in world.run(seconds) if v.action == "restart"]


def a_compiler_that_runs_while_the_gil_is_held_is_work() -> None:
    world = World(config=SHORT)
    world.set(0, **WAIT)
    world.beating[1], world.child_busy[1] = False, 1.0
    assert _restarts(world, 100) == []
    world.child_busy[1] = 0.0  # it hangs
    assert _restarts(world, 2) == []
    assert _restarts(world, 2) == [(1, "gil")]


def a_child_that_gets_no_core_or_downloads_is_work_and_one_that_logs_is_not() -> None:
    for runnable, nbytes, found in ((True, 0, []), (False, 10**5, []), (False, 100, [(0, "gil")])):
        world = World(ranks=1, config=SHORT)
        world.beating[0], restarts = False, []
        for poll in range(20):
            world.set(0, child_cpu_ns=1, child_io_bytes=poll * nbytes, child_runnable=runnable)
            restarts += _restarts(world, 0.5)
        assert restarts == found


def a_peer_may_hold_the_gil_while_it_waits_for_the_compiling_rank() -> None:
    for peer, found in (({"steps_done": 0}, []), ({"pending": True}, []), ({}, [(0, "gil")])):
        world = World(config=SHORT)
        world.set(0, **peer)
        world.beating[0], world.child_busy[1] = False, 1.0
        assert _restarts(world, 9) == found


def a_peer_may_sleep_at_the_compilers_lock_file() -> None:
    for steps_done, found in ((0, []), (10, [(0, "stall")])):
        world = World(config=SHORT)
        world.set(0, steps_done=steps_done)
        world.child_busy[1] = 1.0
        assert _restarts(world, 30) == found


def a_compile_inside_backward_is_no_mismatch() -> None:
    for way, steps_done in (("child_busy", 10), ("busy_elsewhere", 1)):
        world = World(config=SHORT)
        world.set(0, **INSIDE)
        world.set(1, where=Where.BACKWARD, steps_done=steps_done)
        getattr(world, way)[1] = 1.0
        assert world.run(40) == []


def a_rank_that_waits_in_a_collective_beside_a_new_child_still_waits() -> None:
    world = World(config=SHORT)
    world.set(0, **WAIT)
    world.set(1, **MISSING)
    world.child_busy[1] = 1.0
    assert _restarts(world, 3.5) == [(1, "desync")]


def a_working_gpu_or_child_is_left_alone_but_not_for_ever() -> None:
    for way in ("gpu_busy", "child_busy"):
        world = World(config=SHORT)
        world.set(0, **WAIT)
        getattr(world, way)[1] = 1
        [warning] = world.run(360)
        assert (
            "it is working, which delays the restart (detection.user_stall_s)" in warning.evidence
        )
        assert _restarts(world, 11) == [(1, "stall")]


def a_short_lived_child_now_and_then_only_delays_the_restart() -> None:
    world, found = World(ranks=1, config=SHORT), []
    for _ in range(3):
        world.child_busy[0] = 1.0
        found += _restarts(world, 0.5)
        world.child_busy[0] = 0.0
        found += _restarts(world, 4.5)
    assert found == [(0, "stall")]


def a_compile_in_the_first_steps_is_left_alone_but_not_for_ever() -> None:
    for steps_done, beating, kind in ((0, True, "stall"), (2, False, "gil")):
        world = World(ranks=1, config=SHORT)
        world.set(0, steps_done=steps_done)
        world.busy[0], world.beating[0] = 1.0, beating
        assert _restarts(world, 55) == []
        assert _restarts(world, 6)[:1] == [(0, kind)]


def what_is_no_compile_gets_the_usual_timeout() -> None:
    for busy, fields in (
        (1.0, {"steps_done": 3}),  # a busy loop
        (1.0, {"steps_done": 0, "gpu_behind": True}),  # the host spins on a stuck GPU
        (0.0, {"steps_done": 0, "state": "D"}),
        (0.0, {"steps_done": 0}),
    ):
        world = World(ranks=1, config=SHORT)
        world.set(0, **fields)
        world.busy[0] = busy
        assert _restarts(world, 11.5) == [(0, "stall")]


def each_hang_at_a_step_extends_its_timeouts() -> None:
    for count, gil_s, stall_s in ((0, 2.25, 10), (1, 4.5, 20), (2, 10, 40), (3, 20, 80)):
        for kind, timeout_s in (("gil", gil_s), ("stall", stall_s)):
            world = World(ranks=1, config=SHORT, hangs=EarlierHangs(count, 10))
            world.beating[0] = kind != "gil"
            assert _restarts(world, timeout_s - 0.25) == []
            assert _restarts(world, 2) == [(0, kind)]


def a_step_that_has_hung_before_may_compute_or_transfer_for_longer() -> None:
    world = World(config=SHORT, hangs=EarlierHangs(1, 10))
    world.busy[0] = world.busy[1] = 1.0
    assert _restarts(world, 65) == []
    world = World(hangs=EarlierHangs(1, 10))
    for rank in range(2):
        world.set(rank, **WAIT)
    assert world.run(29) == []
    assert _restarts(world, 3) == [(0, "stall"), (1, "stall")]


def later_steps_and_stopped_ranks_get_no_extension() -> None:
    world = World(hangs=EarlierHangs(2, 9))
    world.beating[1] = False
    assert _restarts(world, 3) == [(1, "gil")]
    world = World(hangs=EarlierHangs(2, 10))
    world.set(1, state="T")
    assert _restarts(world, 3) == [(1, "stopped")]


def healthy_training_is_left_alone() -> None:
    healthy(seed=0, hours=0.2)


def healthy(seed: int, hours: float) -> None:
    """Steps in lockstep; each rank computes, waits, saves, evaluates, compiles for a while."""
    chance = random.Random(seed)
    world = World(ranks=chance.choice((2, 4)), median_s=0.4)
    while world.now_ns - world.began_ns < hours * 3600e9:
        slow = chance.randrange(world.ranks)
        for rank in range(world.ranks):
            world.busy[rank] = 0.0 if rank != slow else chance.choice((0.0, 0.3, 1.0))
            if rank != slow:
                base = world.samples[rank].boundaries[-1][1]
                world.set(rank, where=Where.COLLECTIVE, collectives=base + chance.randrange(2))
        _be_slow(world, slow, chance)
        for rank in range(world.ranks):
            base = world.samples[rank].boundaries[-1][1]
            world.set(rank, where=Where.USER, collectives=base, phase=Phase.STEP)
            world.step(rank)
        if chance.random() < 0.01:
            world.jump(chance.uniform(1, 60))
        assert world.run(chance.choice((0.25, 0.5))) == [], world.verdicts


def _be_slow(world: World, slow: int, chance: random.Random) -> None:
    """One rank takes its time, in one of the ways in which ranks do."""
    way = chance.random()
    seconds = 0.5
    if way < 0.05:  # its own save: holds the GIL, writes
        world.beating[slow], world.writing[slow], seconds = False, 5_000_000, 10
    elif way < 0.08:  # a long C call
        world.beating[slow], world.busy[slow], seconds = False, 1.0, 20
    elif way < 0.12:  # an evaluation that nobody declared
        world.busy[slow], seconds = chance.choice((0.0, 1.0)), chance.uniform(5, 25)
    elif way < 0.14:  # a declared one
        world.set(slow, phase=Phase.DECLARED)
        seconds = 100
    elif way < 0.18:  # stopped, for a moment
        world.set(slow, state="T")
        seconds = 1.5
    elif way < 0.22:  # a disk that does not answer
        world.set(slow, state="D")
        world.beating[slow], seconds = False, 8
    elif way < 0.25:  # native code waits for a compiler
        world.beating[slow], world.child_busy[slow], seconds = False, 1.0, 20
    assert world.run(seconds) == [], world.verdicts
    world.beating[slow], world.writing[slow], world.busy[slow] = True, 0, 0.0
    world.child_busy[slow] = 0.0
    world.set(slow, state="S", phase=Phase.STEP)


SCENARIOS = [
    value
    for name, value in list(globals().items())
    if getattr(value, "__module__", "") == __name__ and name != "healthy" and name[0] != "_"
]
WORK_SCENARIOS = SCENARIOS[SCENARIOS.index(a_compiler_that_runs_while_the_gil_is_held_is_work) :]
