"""A job with few launches, so its host runs ahead. Options are in ``diagnosis.json``."""

import functools
import hashlib
import json
import os
import threading
import time
from pathlib import Path

import gpu_controls
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

options = json.loads(Path("diagnosis.json").read_text())
os.environ.update(options.get("variables", {}))
rank = int(os.environ["RANK"])
device = torch.device("cuda", rank % torch.cuda.device_count())  # also with local nodes
torch.cuda.set_device(device)
dist.init_process_group(options.get("backend", "nccl"), device_id=device)
torch.manual_seed(3)
net = torch.nn.Sequential(*(torch.nn.Linear(8, 8) for _ in range(2))).to(device)
if options.get("fsdp"):
    for layer in net:
        fully_shard(layer)
    model = fully_shard(net)
else:
    model = torch.nn.parallel.DistributedDataParallel(net)
parameters = list(model.parameters())
if "slow_copy_at" in options:  # 32 chunks of 128 KiB, each with an event behind it
    from ftrain.checkpoint.capture import gpu_streams

    gpu_streams._MARKED_BYTES = 1
    parameters.append(torch.zeros(1 << 20, device=device, requires_grad=True))
optimizer = torch.optim.SGD(parameters, 1e-2, momentum=0.9)


def capture_an_all_reduce():
    graph, one = torch.cuda.CUDAGraph(), torch.ones(1, device=device)
    with torch.cuda.graph(graph):
        dist.all_reduce(one)
    return graph, one


early_graph = capture_an_all_reduce() if options.get("captures_first") else None
session, steps, faulty = None, range(options["steps"]), False
if not options.get("plain"):
    import ftrain
    from ftrain.comms.environment import launch_context

    session = ftrain.Session(model=model, optimizer=optimizer, total_steps=len(steps))
    steps = (step for step, _ in session.steps())
    faulty = launch_context().node == 1


def kernel_s(step):
    if faulty and step >= options.get("fault_at", 10**6):
        return options["faulty_s"]
    return options.get("gpu_s", 0) * (1 + options.get("uneven", 0) * rank)


def capture_a_graph():
    graph, counter = torch.cuda.CUDAGraph(), torch.zeros(1, device=device)
    with torch.cuda.graph(graph):
        counter += 1
        time.sleep(0.6)  # ftrain's threads query and record events meanwhile
    graph.replay()
    assert counter.item() == 1


def slow_gather(seconds):
    """The backend keeps the host inside the call, as NCCL does while it connects."""
    one, world, last = torch.ones(1, device=device), dist.group.WORLD, 2**62
    sleep = functools.partial(next, map(time.sleep, [seconds]))  # without a Python frame
    world.register_pre_hook(last, sleep)  # after the flight recorder's
    dist.gather(one, None if rank else [one.clone(), one.clone()])
    world.unregister_pre_hook(last)


def save_in_background(may_begin):
    """Rank 1's thread makes its first collective before the step does, and rank 0's afterwards."""
    import torch.distributed.checkpoint as dcp

    class Planner(dcp.DefaultSavePlanner):
        def create_local_plan(self):
            if rank == 0:
                may_begin.wait()
            return super().create_local_plan()

    count = dist.group.WORLD._get_backend(torch.device("cpu"))._get_sequence_number_for_group
    before = count()
    dcp.async_save({"one": torch.ones(1)}, checkpoint_id="own", planner=Planner())
    while rank == 1 and count() == before:
        time.sleep(0.01)


def leave_out_a_replay(graph, one):
    """The script's own bug: rank 1 waits in a graph, and rank 0 in another group."""
    other = dist.new_group()
    dist.all_reduce(one, group=other)
    if rank == 1:
        graph.replay()
        one.item()
    dist.all_reduce(one, group=other)
    one.item()


def wait_in_different_groups():
    """The script's own bug: each rank waits for the other one."""
    one, other = torch.ones(1, device=device), dist.new_group()
    dist.all_reduce(one, group=other)
    dist.all_reduce(one, group=other if rank else None)
    one.item()


synchronizations, enqueued = [], threading.Event()
for step in steps:
    if rank == 1 and step == options.get("slow_copy_at"):
        os.environ["EMULATED_GPU_COPY_BYTES_PER_S"] = "1e6"
    if "slow_copy_at" in options and step == options["steps"] - 1:
        torch.cuda.synchronize()
        os.environ["EMULATED_GPU_COPY_BYTES_PER_S"] = "1e9"
    if step in options.get("slow_gathers_at", ()) and not ftrain.attempt().restarts:
        slow_gather(8)
    if step == options.get("graph_at"):
        capture_a_graph()
    if step == options.get("replay_at") and not ftrain.attempt().restarts:
        leave_out_a_replay(*early_graph or capture_an_all_reduce())
    if step == options.get("deadlock_at") and not ftrain.attempt().restarts:
        wait_in_different_groups()
    if step == options.get("mismatch_at") and ftrain.attempt().restarts < 2:
        one = torch.ones(1, device=device)
        dist.broadcast(one, 0) if rank else dist.all_reduce(one)
        one.item()
    if step == options.get("pause_at") and rank == 1:
        time.sleep(options["pause_s"])
    if step == options.get("async_save_at") and not ftrain.attempt().restarts:
        save_in_background(enqueued)
    if step == options.get("evaluation_at") and rank == 0:
        with session.phase("evaluate"):
            gpu_controls.busy(options["evaluation_s"])
    if gpu_controls.EMULATED and "uneven" in options:  # elsewhere the host is to run far ahead
        synchronizations.append(gpu_controls.synchronizations_in_step())
    loss = model(torch.randn(4, 8, device=device) + rank).square().mean()
    if options.get("in_backward"):
        loss.register_hook(lambda _, step=step: gpu_controls.busy(kernel_s(step)))
    else:
        gpu_controls.busy(kernel_s(step))
    if options.get("item"):
        loss.item()
    loss.backward()
    if step == options.get("async_save_at"):
        enqueued.set()
    optimizer.step()
    optimizer.zero_grad()
    if session and step >= options.get("log_from", 10**6):
        session.log(loss=loss)
digest = hashlib.sha256()
for parameter in net.parameters():
    local = parameter.to_local() if options.get("fsdp") else parameter
    digest.update(local.detach().cpu().numpy().tobytes())
result = {"weights": digest.hexdigest(), "synchronizations": synchronizations}
Path(f"result-{rank}.json").write_text(json.dumps(result))
del early_graph  # NCCL waits for the graphs that use a group
dist.destroy_process_group()
