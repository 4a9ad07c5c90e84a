"""Two ranks that check the recorder on real operations.  Arguments: BACKEND STORE RANK."""

import os
import sys
import threading
import time
import traceback
from dataclasses import replace

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.distributed.fsdp import fully_shard

from ftrain.comms.environment import rank_environment
from ftrain.comms.monitoring.rank_tables import RankTables
from ftrain.comms.monitoring.telemetry import TelemetryPage
from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.extensions.diagnosis.flight_recorder import counters
from ftrain.runtime.extensions.diagnosis.telemetry import RankTelemetry
from ftrain.runtime.step.budget.hook_cost import recording_ns
from ftrain.runtime.step.monitor.collective_count import collectives_enqueued


def exit_at_once(*error):
    """An orderly exit would wait for the collectives that are pending."""
    traceback.print_exception(*error, file=sys.__stderr__)
    os._exit(1)


sys.excepthook = exit_at_once
threading.excepthook = lambda failure: exit_at_once(failure.exc_value)
backend, path, rank = sys.argv[1], sys.argv[2], int(sys.argv[3])
device = torch.device("cpu" if backend == "gloo" else f"cuda:{rank % torch.cuda.device_count()}")
if backend != "gloo":
    torch.cuda.set_device(device)
store = dist.FileStore(path, 2)
dist.init_process_group(backend, store=store, rank=rank, world_size=2)
page, unhooked_wait = TelemetryPage(-1), dist.Work.wait
tables = RankTables(page)
environment = replace(rank_environment(), rank=rank, world_size=2)
if os.environ.get("TORCH_FR_BUFFER_SIZE") != "0":  # which has the same effect
    detection = replace(environment.config.detection, record_collectives="always")
    environment = replace(
        environment, session_config=replace(environment.config, detection=detection)
    )
telemetry = RankTelemetry(page, environment, {})


def values(count=4):
    return torch.full((count,), rank + 1.0, device=device)


def settled():
    deadline = time.monotonic() + 60
    telemetry.poll()
    while any(group.completed < group.enqueued for group in tables.groups()):
        assert time.monotonic() < deadline, tables.groups()
        time.sleep(0.01)
        telemetry.poll()
    assert not tables.pending()
    return tables.groups()


def pending():
    deadline = time.monotonic() + 60
    while not tables.pending():
        assert time.monotonic() < deadline, tables.groups()
        time.sleep(0.01)
        telemetry.poll()
    [one] = tables.pending()
    return one.operation, one.sequence, one.nbytes


def every_operation_gives_torchs_result_and_completes():
    one, parts, whole = values(), [values(), values()], values(8)
    dist.all_reduce(one)
    dist.all_gather(parts, values())
    dist.all_to_all_single(whole, values(8))
    assert one.tolist() == [3.0] * 4
    assert torch.cat(parts).tolist() == whole.tolist() == [1.0] * 4 + [2.0] * 4
    with torch.inference_mode():
        dist.all_reduce(one := values(), dist.ReduceOp.MAX)
    assert one.tolist() == [2.0] * 4
    dist.broadcast(one := values(), 1)
    assert one.tolist() == [2.0] * 4
    assert functional.all_reduce(values(), "sum", dist.group.WORLD).tolist() == [3.0] * 4
    dist.barrier()
    [world] = settled()
    assert (world.first, world.stride, world.size) == (0, 1, 2)
    assert (world.enqueued, world.completed) == (7, 7)
    if backend == "gloo":
        assert counters("gloo")[0][0] == dist.group.WORLD._get_sequence_number_for_group()


def asynchronous_work_is_pending_until_the_backend_completes_it():
    if rank == 1:
        store.get("seen")
    work = dist.all_reduce(values(), async_op=True)
    if backend != "gloo":
        work.wait()  # blocks only the stream
    if rank == 0:
        time.sleep(0.3)
        assert pending() == ("all_reduce", 8, 16)
        store.set("seen", "")
    settled()  # with gloo, without wait()
    work.wait()


def both_ends_of_a_transfer_count_in_one_group():
    (dist.send if rank == 0 else dist.recv)(values(), 1 - rank)
    groups = [None, None]
    dist.all_gather_object(groups, settled()[1])
    assert groups[0] == groups[1]
    assert (groups[0].enqueued, groups[0].completed) == (1, 1)


def batched_transfers_are_pending_while_the_gpu_waits_for_them():
    if rank == 1:
        store.get("batched")
    transfer = dist.P2POp(dist.isend if rank else dist.irecv, values(), 1 - rank)
    before = collectives_enqueued()
    for work in dist.batch_isend_irecv([transfer]):
        work.wait()
    if rank == 0:
        assert pending() == ("recv", 2, 16)
        store.set("batched", "")
    settled()
    assert collectives_enqueued() == before


def no_tensor_of_a_collective_stays_allocated():
    """For those that are awaited through a future or in C++, and not through ``Work.wait``."""
    before = torch.cuda.memory_allocated()
    for _ in range(3):
        dist.all_reduce(values(2**18), async_op=True).get_future().wait()
    dist._broadcast_coalesced(dist.group.WORLD, [values(2**18), values(2**18)], 2**30, 0)
    deadline, kept_bytes = time.monotonic() + 60, 2**20
    while kept_bytes >= 2**20:  # torch frees what it has kept in a later collective
        assert time.monotonic() < deadline, kept_bytes
        time.sleep(0.05)
        most = torch.tensor(torch.cuda.memory_allocated() - before, device=device)
        dist.all_reduce(most, dist.ReduceOp.MAX, async_op=True).wait()
        kept_bytes = most.item()
    telemetry.end_step(1, replicas_equal=False)


def another_threads_collective_holds_up_no_training():
    if rank == 1:
        store.get("looked")
    before, thread = tables.activity, threading.Thread(target=dist.all_reduce, args=(values(),))
    thread.start()
    while tables.activity == before:
        time.sleep(0.01)
    assert not tables.pending()
    store.set("looked", "")
    thread.join()


def a_refused_operation_raises_torchs_error_and_is_not_pending():
    options, said = dist.BroadcastOptions(), ""
    options.rootRank = 5
    try:
        dist.group.WORLD.broadcast([values()], options)
    except (RuntimeError, ValueError) as error:
        said = str(error)
    assert "invalid root rank" in said
    settled()


def a_sparse_tensor_is_recorded():
    before = settled()[0].enqueued
    dist.all_reduce(sparse := values().to_sparse())
    assert (sparse.to_dense().tolist(), settled()[0].enqueued) == ([3.0] * 4, before + 1)


def a_group_that_takes_a_destroyed_ones_address_has_its_own_counts():
    before = len(tables.groups())
    for _ in range(3):
        dist.all_reduce(values(), group=(group := dist.new_group()))
        settled()
        dist.destroy_process_group(group)
        del group
    assert [one.enqueued for one in tables.groups()[before:]] == [1, 1, 1]


def only_steps_with_collectives_add_to_the_cost():
    telemetry.end_step(1, replicas_equal=False)
    before_ns = recording_ns()
    telemetry.end_step(2, replicas_equal=False)
    assert recording_ns() == before_ns
    dist.all_reduce(values())
    telemetry.end_step(3, replicas_equal=False)
    assert recording_ns() > before_ns


def the_wait_for_a_late_rank_is_not_compute(model, first_step):
    """In the third step, rank 1 is late until rank 0 has been in a collective for 0.3 s."""

    def tell_when_pending():
        pending()
        store.set(f"waits{first_step}", "")

    for step in range(first_step, first_step + 3):
        telemetry.set_phase(Phase.STEP)
        if step == first_step + 2:
            settled()
            values().sum().item()  # a GPU has begun the step too
            if rank == 0:
                threading.Thread(target=tell_when_pending).start()
            else:
                store.get(f"waits{first_step}")
                time.sleep(0.3)
        model(values()).sum().backward()
        values().sum().item()
        telemetry.set_phase(Phase.BOUNDARY)
        telemetry.end_step(step + 1, replicas_equal=False)
    deadline, steps = time.monotonic() + 60, []
    while not steps or steps[-1].step < first_step + 2:
        assert time.monotonic() < deadline, steps
        telemetry.set_phase(Phase.FINISHED)
        steps += tables.new_steps(rank)
        time.sleep(0.01)
    times = steps[-1]
    assert times.compute_s >= 0.3 if rank else times.waiting_s > 0.15, times


def compiled_code_is_recorded_and_the_hooks_are_not_compiled():
    graphs = []

    def reduced(tensor):
        return functional.all_reduce(tensor * 2, "sum", dist.group.WORLD) + 1

    compiled = torch.compile(reduced, backend=lambda graph, _: graphs.append(graph) or graph)
    before = settled()[0].enqueued
    assert compiled(values()).tolist() == [7.0] * 4
    assert (len(graphs), settled()[0].enqueued) == (1, before + 1)


every_operation_gives_torchs_result_and_completes()
asynchronous_work_is_pending_until_the_backend_completes_it()
both_ends_of_a_transfer_count_in_one_group()
if backend == "gloo":
    another_threads_collective_holds_up_no_training()
    a_refused_operation_raises_torchs_error_and_is_not_pending()
    a_sparse_tensor_is_recorded()
    a_group_that_takes_a_destroyed_ones_address_has_its_own_counts()
    only_steps_with_collectives_add_to_the_cost()
else:
    for work in dist.batch_isend_irecv(  # the first one connects, which blocks the host
        [dist.P2POp(dist.isend if rank else dist.irecv, values(), 1 - rank)]
    ):
        work.wait()
    settled()  # wait() blocks only the stream
    batched_transfers_are_pending_while_the_gpu_waits_for_them()
    no_tensor_of_a_collective_stays_allocated()
ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4, device=device))
the_wait_for_a_late_rank_is_not_compute(ddp, 62)
with_buffer = torch.nn.Linear(4, 4, device=device)
with_buffer.register_buffer("mean", values())  # DDP broadcasts it before forward
with_buffer = torch.nn.parallel.DistributedDataParallel(with_buffer)
the_wait_for_a_late_rank_is_not_compute(with_buffer, 78)
if backend != "gloo":
    hooked = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4, device=device))
    hooked.register_comm_hook(None, default_hooks.allreduce_hook)
    the_wait_for_a_late_rank_is_not_compute(hooked, 94)
mesh = dist.device_mesh.init_device_mesh(device.type, (2,))
the_wait_for_a_late_rank_is_not_compute(fully_shard(torch.nn.Linear(4, 4), mesh=mesh), 126)
compiled_code_is_recorded_and_the_hooks_are_not_compiled()
telemetry.close()
activity = tables.activity
dist.barrier()
assert (tables.activity, dist.Work.wait) == (activity, unhooked_wait)
dist.destroy_process_group()
print("checked")
