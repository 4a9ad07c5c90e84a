"""Two ranks that check what diagnosis knows in steps that it does not time.

Arguments: BACKEND STORE RANK.
"""

import gc
import os
import sys
import threading
import time
import traceback
import warnings
from contextlib import contextmanager
from dataclasses import replace
from unittest import mock

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional

from ftrain.comms.environment import rank_environment
from ftrain.comms.monitoring.rank_tables import RankTables
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.diagnosis_messages import UNNAMED
from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.base import collective_kernels
from ftrain.runtime.extensions.diagnosis.flight_recorder import has_entries, survey
from ftrain.runtime.extensions.diagnosis.sampling import FIRST_STEPS, SAMPLE_EVERY
from ftrain.runtime.extensions.diagnosis.telemetry import RankTelemetry
from ftrain.runtime.step.monitor.heartbeat import Heartbeat


def exit_at_once(*error):
    """An orderly exit would wait for the collectives that are pending."""
    traceback.print_exception(*error, file=sys.__stderr__)
    os._exit(1)


sys.excepthook = exit_at_once
threading.excepthook = lambda failure: exit_at_once(failure.exc_value)
backend, path, rank = sys.argv[1], sys.argv[2], int(sys.argv[3])
on_gpu = backend != "gloo"
device = torch.device("cuda", rank % torch.cuda.device_count()) if on_gpu else torch.device("cpu")
if on_gpu:
    torch.cuda.set_device(device)
store = dist.FileStore(path, 2)
dist.init_process_group(backend, store=store, rank=rank, world_size=2)
other_group = dist.new_group()
backend_name = other_group._get_backend(device).name()
counted = not has_entries(backend_name)
dumps_of_entries = []
for dump_name in ("_dump_fr_trace_json", "_dump_nccl_trace_json"):
    if dump := getattr(torch._C._distributed_c10d, dump_name, None):

        def watched(entries, *args, dump=dump, name=dump_name):
            if entries and (name == "_dump_nccl_trace_json" or not has_entries("gloo")):
                dumps_of_entries.append(name)
            return dump(entries, *args)

        setattr(torch._C._distributed_c10d, dump_name, watched)
page, unhooked_wait = TelemetryPage(-1), dist.Work.wait
tables = RankTables(page)


def values(count=4):
    return torch.full((count,), rank + 1.0, device=device)


dist.all_reduce(values(), group=other_group)
environment = replace(rank_environment(), rank=rank, world_size=2)
detection = replace(environment.config.detection, slow_ratio=1e9)  # the checks make long steps
environment = replace(environment, session_config=replace(environment.config, detection=detection))
warned = []
telemetry = RankTelemetry(page, environment, {}, warned.append)
heartbeat = Heartbeat(page, telemetry.poll)


@contextmanager
def step():
    telemetry.set_phase(Phase.STEP)
    yield
    telemetry.set_phase(Phase.BOUNDARY)
    page[Word.STEP] += 1
    telemetry.end_step(page[Word.STEP], replicas_equal=False)


def wait_for(condition):
    deadline = time.monotonic() + 60
    while not (found := condition()):
        assert time.monotonic() < deadline, (tables.groups(), tables.pending())
        time.sleep(0.01)
    return found


def wait_for_answer():
    """Until the heartbeat has noticed what the rank has done, and has read the recorder."""
    time.sleep(0.1)
    beat = page[Word.GIL_BEAT]
    wait_for(lambda: page[Word.GIL_BEAT] > beat + 1 and not page[Word.COLLECTIVES_UNREAD])


@contextmanager
def late_rank(name, check, timed=False):
    """A step in which rank 1 stays away until ``check`` has passed on rank 0."""

    def look():
        check()
        store.set(name, "")

    with step():
        assert telemetry.timed == timed
        if rank == 1:
            store.get(name)
        else:
            (thread := threading.Thread(target=look)).start()
        yield
        values().sum().item()
        if rank == 0:
            thread.join()
    wait_for(lambda: not tables.pending())


def shows(operation, nbytes, awaited=True, first_use=False, counted=counted):
    if counted:
        operation = UNNAMED
        nbytes = 0
        first_use = False

    def check():
        wanted = [(operation, nbytes, awaited, first_use)]
        wait_for(
            lambda: (
                [(p.operation, p.nbytes, p.awaited, p.first_use) for p in tables.pending()]
                == wanted
            )
        )

    return check


def only_the_first_steps_and_the_sample_are_timed():
    timed = []
    for number in range(SAMPLE_EVERY + 2):
        with step():
            timed += [number] * telemetry.timed
            assert (dist.Work.wait is not unhooked_wait) == telemetry.timed
            dist.all_reduce(values())
    assert timed == [*range(FIRST_STEPS), SAMPLE_EVERY]
    rows = []

    def all_are_emitted():
        telemetry.set_phase(Phase.FINISHED)
        rows.extend(tables.new_steps(rank))
        return len(rows) == len(timed) - 2

    wait_for(all_are_emitted)
    assert [(row.step, row.stands_for) for row in rows] == [(number, 1) for number in timed[2:]]
    assert all(row.waiting_s > 0 for row in rows)


def a_blocking_collective_is_pending_in_its_group():
    def check():
        shows("all_reduce", 40)()
        [pending] = tables.pending()
        [group] = [one for one in tables.groups() if one.group == pending.group]
        assert (pending.sequence, pending.presumed) == (2, on_gpu)
        assert (group.size, group.entered, group.completed) == (2, 2, 1)

    with late_rank("blocking", check):
        dist.all_reduce(torch.ones(5, dtype=torch.int64, device=device), group=other_group)


def both_ranks_give_a_group_the_same_number_and_count():
    with step():
        wait_for_answer()
        own = sorted((one.group, one.enqueued) for one in tables.groups())
        dist.all_gather_object(both := [None, None], own)
    assert both[0] == both[1]
    assert sorted(count for _, count in own) == [2, SAMPLE_EVERY + 2]


def asynchronous_work_is_awaited_only_in_its_wait():
    with late_rank("waited", shows("broadcast", 16, first_use=on_gpu)):
        work = dist.broadcast(values(), 1, async_op=True)
        if rank == 0 and on_gpu:
            wait_for(lambda: any(one.completed < one.entered for one in tables.groups()))
            assert not tables.pending()
        elif rank == 0:
            shows("broadcast", 16, awaited=False)()
        work.wait()


def the_waits_of_ddp_and_of_functional_collectives_are_seen():
    ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4, device=device))
    for _ in range(2):  # the second forward has a collective of its own
        ddp(values()).sum().backward()
    with late_rank("ddp", shows("all_reduce", 80)):
        ddp(values()).sum().backward()
    with late_rank("functional", shows("all_reduce", 16)):
        functional.all_reduce(values(), "sum", dist.group.WORLD).tolist()


def the_first_transfer_is_recorded():
    with late_rank("transfer", shows("recv", 16, first_use=on_gpu, counted=False)):
        (dist.send if rank else dist.recv)(values(), 1 - rank)
    with step():
        pass
    assert dist.Work.wait is unhooked_wait


def no_refused_collective_and_none_of_another_thread_is_pending():
    options = dist.BroadcastOptions()
    options.rootRank = 5
    try:
        dist.group.WORLD.broadcast([values()], options)
    except RuntimeError, ValueError:
        dist.barrier()
    with step():
        time.sleep(1.1)
    with step():
        thread = threading.Thread(target=dist.all_reduce, args=(values(),))
        if rank == 1:
            store.get("looked")
        thread.start()
        wait_for_answer()
        assert not tables.pending()
        store.set("looked", "")
        thread.join()


def a_gpu_that_is_held_before_backward_has_not_entered_its_collectives():
    import gpu_controls  # the GPU tier's

    ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4, device=device))
    for _ in range(12):  # DDP synchronizes in its first ten steps
        ddp(values()).sum().backward()
    values().sum().item()
    with step():
        loss = ddp(values()).sum()
        if rank == 0:
            loss.backward()
            shows("all_reduce", 80)()
            store.set("entered", "")
        else:
            with gpu_controls.held():
                loss.backward()
                store.get("entered")
                wait_for(lambda: any(one.ahead == 1 for one in tables.groups()))
                assert not tables.pending()
        values().sum().item()


def a_collective_that_an_untimed_step_captures_is_noticed():
    tensor = values()
    for has_collective in (False, True):
        with step():
            assert not telemetry.timed
            graph = torch.cuda.CUDAGraph()
            with torch.cuda.graph(graph):
                tensor += 1
                if has_collective:
                    dist.all_reduce(tensor, group=other_group)
        assert any("collectives in CUDA graphs" in text for text in warned) == has_collective
        graph.reset()
    telemetry.poll()
    assert page[Word.GPU_OPAQUE]


def a_timed_step_names_the_collective():
    page[Word.STEP] = 2 * SAMPLE_EVERY - 1
    with step():
        pass
    with late_rank("named", shows("all_reduce", 24, counted=False), timed=True):
        dist.all_reduce(values(6), group=other_group)


def a_collective_is_pending_in_a_group_with_transfers():
    def check():
        shows("all_reduce", 16)()
        [pending] = tables.pending()
        wait_for(lambda: store.check(["absent"]))
        assert pending.sequence == int(store.get("absent")) + 1

    with step():
        dist.all_reduce(values())
        (dist.send if rank else dist.recv)(values(), 1 - rank)
        values().sum().item()
    with step():
        wait_for_answer()
        assert not tables.pending()
        if rank == 1:
            store.set("absent", str(max(one.entered for one in tables.groups())))
    with late_rank("with transfers", check):
        dist.all_reduce(values())


def a_wait_in_a_gloo_group_is_pending():
    side_group = dist.new_group(backend="gloo")
    dist.all_reduce(torch.ones(4), group=side_group)
    if has_entries("gloo"):
        check = shows("all_reduce", 16, counted=False)
    else:
        check = shows(UNNAMED, 0, first_use=True, counted=False)
    with late_rank("gloo", check):
        dist.all_reduce(torch.ones(4), group=side_group)


def a_destroyed_group_is_not_taken_for_a_later_one():
    destroyed, group = dist.new_group(), dist.new_group()
    for one in (destroyed, group):
        dist.all_reduce(values(), group=one)
    values().sum().item()
    dist.destroy_process_group(destroyed)
    with late_rank("after a destroyed group", shows("all_reduce", 16)):
        dist.all_reduce(values(), group=group)


def the_recorder_is_not_read_where_it_would_mislead():
    assert survey(device) == (("gloo", backend_name), [])
    for variables, readable in (
        ({"TORCH_NCCL_BLOCKING_WAIT": "1"}, False),
        ({"NCCL_BLOCKING_WAIT": "True"}, False),
        ({"TORCH_NCCL_BLOCKING_WAIT": "0", "NCCL_BLOCKING_WAIT": "1"}, True),
    ):
        with mock.patch.dict(os.environ, variables):
            assert bool(survey(device)[0]) == readable
    dist.new_group(backend="gloo")
    assert survey(device)[0]
    dist.new_group(backend="cpu:gloo,cuda:nccl")
    assert bool(survey(device)[0]) == (backend_name == "nccl")  # it counts by itself


def installing_the_hooks_again_and_again_changes_nothing():
    """It compiles nothing anew, warns of nothing and keeps nothing."""
    graphs, hooks = [], telemetry._hooks

    def reduced(tensor):
        return functional.all_reduce(tensor * 2, "sum", dist.group.WORLD) + 1

    def with_a_wait(tensor):
        dist.all_reduce(tensor := reduced(tensor) * 2, async_op=True).wait()
        return tensor + 1

    def switch(times):
        for _ in range(times):
            hooks.start_timing()
            hooks.stop_timing()
            hooks.before_untimed_step()
        gc.collect()
        return len(gc.get_objects())

    compiled = torch.compile(with_a_wait, backend=lambda graph, _: graphs.append(graph) or graph)
    assert compiled(values()).tolist() == [29.0] * 4
    compilations = len(graphs)
    with warnings.catch_warnings(action="error"):
        for _ in range(3):
            hooks.start_timing()
            assert compiled(values()).tolist() == [29.0] * 4
            hooks.stop_timing()
            hooks.before_untimed_step()
            assert compiled(values()).tolist() == [29.0] * 4
        assert len(graphs) == compilations
        collective_kernels._KEPT_S = 0  # for which removed kernels are kept
        objects = switch(300)
        assert switch(300) < objects + 100


def the_hooks_stay_while_another_thread_makes_collectives():
    page[Word.STEP] = 3 * SAMPLE_EVERY - 1
    with step():
        pass
    side_group = dist.new_group(backend="gloo")
    with step():
        thread = threading.Thread(
            target=dist.all_reduce, args=(torch.ones(1), dist.ReduceOp.SUM, side_group)
        )
        thread.start()
        thread.join()
    assert telemetry.timed


only_the_first_steps_and_the_sample_are_timed()
a_blocking_collective_is_pending_in_its_group()
both_ranks_give_a_group_the_same_number_and_count()
asynchronous_work_is_awaited_only_in_its_wait()
the_waits_of_ddp_and_of_functional_collectives_are_seen()
if on_gpu:
    a_gpu_that_is_held_before_backward_has_not_entered_its_collectives()
the_first_transfer_is_recorded()
if on_gpu:
    a_collective_is_pending_in_a_group_with_transfers()
    a_wait_in_a_gloo_group_is_pending()
    a_destroyed_group_is_not_taken_for_a_later_one()
    a_timed_step_names_the_collective()
    a_collective_that_an_untimed_step_captures_is_noticed()
else:
    no_refused_collective_and_none_of_another_thread_is_pending()
heartbeat.close()  # the next check would count its objects while it reads the flight recorder
installing_the_hooks_again_and_again_changes_nothing()
the_hooks_stay_while_another_thread_makes_collectives()
if on_gpu:
    the_recorder_is_not_read_where_it_would_mislead()
telemetry.close()
assert not dumps_of_entries
assert (tables.pending(), page[Word.COLLECTIVES_UNREAD]) == ((), 0)
dist.barrier()
dist.destroy_process_group()
print("checked")
