"""Unusual but legal things that training scripts do. To add one, add a function.

A behaviour gets the ``Job`` of unusual_job.py, runs in a step on all ranks, and returns tensors or
JSON values, which must be the same as under torchrun. It may make the step's update itself, and
``yield`` once to stay active across the end of the step. It leaves the process as it found it.
"""

import argparse
import asyncio
import contextlib
import copy
import gc
import importlib
import inspect
import io
import multiprocessing
import os
import random
import signal
import subprocess
import tempfile
import threading
import time
import warnings
import weakref
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from multiprocessing import resource_tracker, shared_memory
from unittest import mock

import numpy as np
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from torch._subclasses import FakeTensorMode
from torch.fx.experimental.proxy_tensor import make_fx
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils.checkpoint import checkpoint
from torch.utils.flop_counter import FlopCounterMode

BEHAVIOURS = {}
FORK = multiprocessing.get_context("fork")


def behaviour(function):
    BEHAVIOURS[function.__name__] = function
    return function


def large(job):
    """256 KiB on a GPU."""
    return torch.full((job.width, job.width), job.rank + 1.0, device=job.device)


@behaviour
def ordinary_steps(job):
    """DDP replaces its bucket after the first step, and NCCL frees the old one some time later.
    So the second step's peak varies, also under torchrun, and is not measured."""
    job.update()
    job.measure("after the first step")
    yield
    job.update()
    for _ in range(600 if job.memory else 0):
        more = torch.cuda.memory_allocated() - job.memory["resident after the first step"]
        flag = torch.tensor([float(more > 128 * 1024)], device=job.device)
        dist.all_reduce(flag, async_op=True).wait()  # also lets torch drop completed operations
        torch.cuda.reset_peak_memory_stats()
        if not flag.item():
            break
        time.sleep(0.05)


# ---- memory


@behaviour
def offloading(job):
    job.update()
    state = job.optimizer.state[job.head.weight]
    for device in ("cpu", job.device):
        job.head.to(device)
        state["momentum_buffer"] = state["momentum_buffer"].to(device)
        job.measure(f"after the move to {device}")


@behaviour
def freed_storage(job):
    """Offloading as FSDP and verl do it."""
    job.update()
    weight = job.head.weight.data
    saved, nbytes = weight.to("cpu", copy=True), weight.untyped_storage().nbytes()
    weight.untyped_storage().resize_(0)
    job.measure("freed")
    weight.untyped_storage().resize_(nbytes)
    weight.copy_(saved)


@behaviour
def evaluation_with_swapped_weights(job):
    job.update()
    trained, job.head.weight.data = job.head.weight.data, large(job)
    with torch.no_grad():
        output = job.head(job.batch())
    job.head.weight.data = trained
    return output


@behaviour
def swapped_tensors(job):
    """As ``Module.to`` does for tensor subclasses. It refuses tensors with other references."""
    job.update()
    gc.collect()  # the graphs of earlier behaviours
    weight, state = job.head.weight, job.optimizer.state[job.head.weight]
    torch.utils.swap_tensors(weight, torch.nn.Parameter(weight.detach().clone()))
    torch.utils.swap_tensors(state["momentum_buffer"], state["momentum_buffer"].clone())


@behaviour
def generation(job):
    tokens, state = [], job.batch()
    job.ddp.eval()
    with torch.inference_mode():
        for _ in range(4):
            state = job.head(job.body(state))
            tokens.append(torch.multinomial(state.softmax(-1), 1))
            dist.all_reduce(tokens[-1], dist.ReduceOp.MAX)
    job.ddp.train()
    return tokens


@behaviour
def activations_are_freed_without_the_collector(job):
    references = []

    def backward():
        kept = large(job)
        loss = job.loss() + (job.head.weight * kept).mean()
        references.extend(map(weakref.ref, (kept, loss)))
        loss.backward()

    gc.disable()
    job.update(backward)
    alive = [reference() is not None for reference in references]
    gc.enable()
    return alive


# ---- autograd


@behaviour
def double_backward(job):
    def backward():
        inputs = job.batch().requires_grad_()
        output = job.head(job.ddp(inputs)).square().mean()
        (slope,) = torch.autograd.grad(output, inputs, create_graph=True)
        (output + slope.square().sum()).backward()

    job.update(backward)


@behaviour
def loss_masked_by_isfinite(job):
    def backward():
        loss = job.loss()
        (loss * torch.isfinite(loss)).backward()

    job.update(backward)


@behaviour
def backward_of_fake_tensors(job):
    with FakeTensorMode():
        layer = torch.nn.Linear(4, 4)
        (layer(torch.ones(4)).sum() * 2).backward()
        torch.nn.utils.clip_grad_norm_(layer.parameters(), 1.0)
        torch.optim.SGD(layer.parameters()).step()
    return list(layer.weight.grad.shape)


@behaviour
def traced_backward(job):
    def gradient(leaf):
        (leaf.sum() * 2).backward()
        torch.nn.utils.clip_grad_norm_(leaf, 1.0)
        return leaf.grad

    graph = make_fx(gradient)(torch.ones(3, requires_grad=True)).graph
    return [str(node.target) for node in graph.nodes]


@behaviour
def backward_on_the_meta_device(job):
    layer = torch.nn.Linear(4, 4, device="meta")
    (layer(torch.ones(4, device="meta")).sum() * 2).backward()
    torch.nn.utils.clip_grad_norm_(layer.parameters(), 1.0)
    return list(layer.weight.grad.shape)


@behaviour
def forms_of_backward(job):
    leaf = job.batch().requires_grad_()
    torch.autograd.backward(tensors=leaf.sum(), inputs=[leaf])
    torch.autograd.backward([leaf.sum(), leaf * 2], [None, torch.ones_like(leaf)])
    torch.autograd.backward([torch.autograd.graph.get_gradient_edge(leaf.sum())], [leaf.sum()])
    (leaf.sum() * 1j).backward(torch.tensor(1j, device=job.device))
    (leaf.sum() * 0).backward()
    leaf[0, 0].detach().requires_grad_().backward()
    return leaf.grad


@behaviour
def activation_checkpointing(job):
    calls = []

    def block(hidden):
        calls.append(torch.is_grad_enabled())
        return job.head(hidden).square().mean() * torch.rand((), device=job.device)

    job.update(lambda: checkpoint(block, job.ddp(job.batch()), use_reentrant=False).backward())
    yield
    job.update(lambda: checkpoint(block, job.ddp(job.batch()), use_reentrant=True).backward())
    return calls


@behaviour
def saved_tensor_hooks(job):
    unpacked = []

    def unpack(tensor):
        unpacked.append(list(tensor.shape))
        return tensor.to(job.device)

    with torch.autograd.graph.saved_tensors_hooks(torch.Tensor.cpu, unpack):
        job.update(lambda: (job.loss() * torch.ones((), device=job.device)).backward())
    return unpacked


@behaviour
def function_transforms(job):
    def loss(bias, row):
        return torch.func.functional_call(job.body, {"0.bias": bias}, row).square().mean()

    per_sample = torch.func.vmap(torch.func.grad(loss), (None, 0))
    return per_sample(job.body[0].bias.detach(), job.batch())


@behaviour
def inner_optimization(job):
    """As an adversarial attack on the inputs, with an optimizer that calls a closure."""
    point = torch.ones(4, device=job.device, requires_grad=True)
    optimizer = torch.optim.LBFGS([point], max_iter=2)

    def closure():
        optimizer.zero_grad()
        (loss := (point - 3).pow(4).sum()).backward()
        return loss

    optimizer.step(closure)
    return point


@behaviour
def backward_in_threads(job):
    def gradient(factor):
        leaf = torch.ones(4, device=device, requires_grad=True)
        (leaf.sum() * factor).backward()
        torch.nn.utils.clip_grad_norm_(leaf, 1.0)
        return leaf.grad

    device = job.head.weight.device
    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(gradient, range(4)))


# ---- modes and tools that stay active across the end of a step


@behaviour
def profiler(job):
    with torch.profiler.profile(
        activities=[torch.profiler.ProfilerActivity.CPU], record_shapes=True, profile_memory=True
    ) as profile:
        job.update()
        yield
        job.update()
    counts = {event.key: event.count for event in profile.key_averages()}
    return [counts[key] for key in ("aten::addmm", "Optimizer.step#SGD.step", "c10d::allreduce_")]


@behaviour
def flop_counter(job):
    with FlopCounterMode(display=False) as counter:
        job.update()
        yield
    return counter.get_total_flops()


@behaviour
def anomaly_detection(job):
    with torch.autograd.set_detect_anomaly(True):
        job.update()
        yield


@behaviour
def autocast(job):
    with torch.autocast(job.device.type, torch.bfloat16, cache_enabled=False):
        job.update()
        yield


@behaviour
def default_device_and_dtype(job):
    job.update()
    torch.set_default_dtype(torch.bfloat16)
    with torch.device("cuda" if job.device.type == "cuda" else "meta"):
        yield
    torch.set_default_dtype(torch.float32)


@behaviour
def inference_mode(job):
    job.update()
    with torch.inference_mode():
        yield


@behaviour
def deterministic_algorithms(job):
    job.update()
    torch.use_deterministic_algorithms(True)
    yield
    torch.use_deterministic_algorithms(False)


@behaviour
def warnings_as_errors(job):
    with warnings.catch_warnings(action="error"), np.errstate(all="raise"):
        job.update()
        yield


@behaviour
def other_working_directory(job):
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        job.update()
        yield
        return os.listdir()


@behaviour
def global_generators(job):
    random.seed(1)
    np.random.seed(1)
    job.update()
    yield
    return random.random(), np.random.rand(), torch.rand(1)


# ---- collectives


@behaviour
def collectives_awaited_through_futures(job):
    """torch frees their tensors in a later collective, once its own threads are done with them."""
    storage = StorageWeakRef((tensor := large(job)).untyped_storage())
    future = dist.all_reduce(tensor, async_op=True).get_future()
    total = future.then(lambda done: done.value()[0][0, 0].clone()).wait()
    del tensor, future
    for _ in range(1000):
        kept = torch.tensor(int(not storage.expired()), device=job.device)
        dist.all_reduce(kept, async_op=True).wait()
        if not kept:
            break
        time.sleep(0.02)  # nothing signals it
    return total, {"ranks that keep the tensor": kept.item()}


@behaviour
def collective_across_steps(job):
    job.update()
    work = dist.all_reduce(tensor := large(job), async_op=True)
    yield
    work.wait()
    return tensor


@behaviour
def collectives_in_a_thread_and_a_new_group(job):
    group, tensor = dist.new_group(backend="gloo"), torch.ones(4)
    thread = threading.Thread(target=dist.all_reduce, args=(tensor,), kwargs={"group": group})
    thread.start()
    job.update()
    thread.join()
    dist.monitored_barrier(group)
    dist.destroy_process_group(group)
    return tensor


@behaviour
def point_to_point_and_objects(job):
    received, objects, peer = large(job), [None, None], 1 - job.rank
    operations = [dist.P2POp(dist.isend, large(job), peer), dist.P2POp(dist.irecv, received, peer)]
    for work in dist.batch_isend_irecv(operations):
        work.wait()
    dist.all_gather_object(objects, {"rank": job.rank})
    dist.all_reduce(torch.empty(0, device=job.device))
    return received, objects


@behaviour
def collectives_of_meta_and_fake_tensors(job):
    """Only one rank estimates its memory."""
    if job.rank == 0:
        dist.all_reduce(torch.ones(4, device="meta"))
        functional.all_reduce(torch.ones(4, device="meta"), "sum", dist.group.WORLD) + 1
        with FakeTensorMode():
            functional.all_reduce(torch.ones(4), "sum", dist.group.WORLD) + 1


# ---- copies and introspection


def copied(value):
    """A copy of a value that can also be pickled."""
    torch.save(value, io.BytesIO())
    return copy.deepcopy(value)


@behaviour
def copied_model(job):
    return copied(torch.nn.Sequential(job.body, job.head))(job.batch())


@behaviour
def copied_optimizer(job):
    """A trial update, as in a search for the learning rate."""
    optimizer = copied(job.optimizer)
    bias = optimizer.param_groups[0]["params"][1]
    bias.grad = torch.ones_like(bias)
    optimizer.step()
    return bias


@behaviour
def copied_scaler(job):
    scaler, leaf = copied(job.scaler), torch.ones(1, device=job.device, requires_grad=True)
    scaler.scale(leaf * torch.inf).backward()
    scaler.step(torch.optim.SGD([leaf]))
    scaler.update()
    return scaler.get_scale(), job.scaler.get_scale()


@behaviour
def reloaded_state(job):
    """As a script that returns to its best checkpoint. The optimizer gets new tensors."""
    job.update()
    parts, file = (job.ddp, job.head, job.optimizer, job.scheduler, job.scaler), io.BytesIO()
    torch.save([part.state_dict() for part in parts], file)
    file.seek(0)
    for part, state in zip(parts, torch.load(file, weights_only=True), strict=True):
        part.load_state_dict(state)


@behaviour
def signatures(job):
    """Accelerate and Lightning choose their arguments by these."""
    functions = [torch.autograd.backward, torch.nn.utils.clip_grads_with_norm_]
    functions += [argparse.ArgumentParser.error, argparse.ArgumentParser.print_help]
    functions += [torch.cuda.Stream.wait_event, resource_tracker.register]
    functions += [job.scaler.step, job.scaler.update, job.optimizer.step]
    return [f"{one.__name__}({', '.join(inspect.signature(one).parameters)})" for one in functions]


@behaviour
def pickled_functions(job):
    copied([torch.autograd.backward, torch.nn.utils.clip_grads_with_norm_])


@behaviour
def own_patches(job):
    with (
        mock.patch("torch.autograd.backward", wraps=torch.autograd.backward) as backward,
        mock.patch.object(job.scaler, "step", wraps=job.scaler.step) as step,
    ):
        job.update()
        yield
        job.update()
    return backward.call_count, step.call_count


@behaviour
def reloaded_modules(job):
    modules = map(importlib.import_module, ("pdb", "colorsys"))
    return [type(importlib.reload(module).__spec__.loader).__name__ for module in modules]


@behaviour
def caught_argument_error(job):
    parser, output = argparse.ArgumentParser("tool"), io.StringIO()
    with contextlib.redirect_stderr(output), contextlib.redirect_stdout(output):
        parser.print_help()
        try:
            parser.parse_args(["--unknown"])
        except SystemExit as ended:
            return ended.code, output.getvalue()


# ---- processes and signals


def square(number):
    return torch.tensor(number).square().item()


@behaviour
def process_pool(job):
    with FORK.Pool(2) as pool:  # it ends its workers with SIGTERM
        first = pool.map(square, range(4))
        yield
        second = pool.map(square, range(4))
    with ProcessPoolExecutor(1, FORK) as executor:
        return first, second, executor.submit(square, 5).result()


@behaviour
def forked_child_reads_the_weights(job):
    """As a script that saves in the background."""
    weights = job.head.weight.detach().cpu()
    reader, writer = FORK.Pipe(duplex=False)
    child = FORK.Process(target=lambda: writer.send(weights[0].tolist()))
    child.start()
    job.update()
    child.join()
    return child.exitcode, reader.recv()


@behaviour
def data_loader_workers(job):
    loader = torch.utils.data.DataLoader(
        range(4), 2, shuffle=True, num_workers=1, multiprocessing_context=FORK
    )
    first = next(batches := iter(loader))
    yield
    return first, list(batches)


@behaviour
def subprocesses(job):
    status = subprocess.check_output(["grep", "SigBlk\\|SigIgn", "/proc/self/status"], text=True)
    with subprocess.Popen(["sleep", "600"]) as sleeper:
        sleeper.terminate()
    return status, sleeper.returncode, os.system("exit 3")


def write_seven(name):
    segment = shared_memory.SharedMemory(name)
    segment.buf[0] = 7


@behaviour
def shared_memory_segment(job):
    segment = shared_memory.SharedMemory(create=True, size=8)
    child = FORK.Process(target=write_seven, args=(segment.name,))
    child.start()
    child.join()
    yield
    value = segment.buf[0]
    segment.close()
    segment.unlink()
    return value, [name for name in os.listdir("/dev/shm") if segment.name in name]


@behaviour
def own_signal_handlers(job):
    numbers, seen = (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2), []
    before = [signal.signal(number, lambda got, _: seen.append(got)) for number in numbers]
    for number in numbers:
        signal.raise_signal(number)
    yield
    for number, handler in zip(numbers, before, strict=True):
        signal.raise_signal(number)
        signal.signal(number, handler)
    return seen


@behaviour
def interval_timer(job):
    """As a sampling profiler, whose signals interrupt system calls."""
    ticks = []
    before = signal.signal(signal.SIGALRM, lambda number, _: ticks.append(number))
    signal.setitimer(signal.ITIMER_REAL, 0.002, 0.002)
    job.update()
    yield
    job.update()
    while not ticks:
        signal.pause()
    signal.setitimer(signal.ITIMER_REAL, 0)
    signal.signal(signal.SIGALRM, before)


@behaviour
def event_loop(job):
    async def main():
        process = await asyncio.create_subprocess_exec("true")
        job.update()
        return await process.wait()

    return asyncio.run(main())
