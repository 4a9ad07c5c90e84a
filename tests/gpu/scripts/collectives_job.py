"""Checks NCCL's operations against results computed on the CPU: collectives_job.py BACKEND FOLDER.

The ranks are forked from this process. Each appends the checks that it has passed to its own file.
"""

import multiprocessing
import os
import sys
import time
from pathlib import Path

import gpu_controls
import torch
import torch.distributed as dist
from torch.distributed import ReduceOp

WORLD = 3


def data(rank, count=4 * WORLD, dtype=torch.float32):
    """A rank's input. The values are small integers, so that every type sums them exactly."""
    return torch.randint(1, 6, (count,), generator=torch.Generator().manual_seed(rank)).to(dtype)


def everyones(**options):
    return torch.stack([data(rank, **options) for rank in range(WORLD)])


def expect(found, expected):
    torch.testing.assert_close(found.cpu(), expected, check_dtype=False)


def reductions(rank):
    operators = {
        ReduceOp.SUM: torch.sum,
        ReduceOp.PRODUCT: torch.prod,
        ReduceOp.MAX: torch.amax,
        ReduceOp.MIN: torch.amin,
    }
    types = (torch.float16, torch.bfloat16, torch.float32, torch.float64)
    for dtype in (*types, torch.uint8, torch.int32, torch.int64):
        for op, on_cpu in operators.items():
            tensor = data(rank, dtype=dtype).cuda()
            dist.all_reduce(tensor, op)
            expect(tensor, on_cpu(everyones(), 0))
    tensor = data(rank).cuda()
    dist.reduce(tensor, 1, ReduceOp.AVG)
    expect(tensor, everyones().mean(0) if rank == 1 else data(rank))
    part = torch.empty(4, device="cuda")
    dist.reduce_scatter(part, list(data(rank).cuda().chunk(WORLD)))
    expect(part, everyones().sum(0).chunk(WORLD)[rank])


def premultiplied_sums(rank):
    for factor in (rank + 0.5, torch.tensor([rank + 0.5], device="cuda")):
        tensor = data(rank).cuda()
        dist.all_reduce(tensor, dist._make_nccl_premul_sum(factor))
        expect(tensor, (torch.arange(WORLD) + 0.5) @ everyones())


def rooted_and_gathering(rank):
    tensor = data(rank).cuda()
    parts = [torch.empty_like(tensor) for _ in range(WORLD)]
    dist.all_gather(parts, tensor)
    expect(torch.stack(parts), everyones())
    dist.gather(tensor * 2, parts if rank == 1 else None, dst=1)
    expect(torch.stack(parts), everyones() * (2 if rank == 1 else 1))
    dist.scatter(tensor, parts if rank == 1 else None, src=1)
    expect(tensor, data(rank) * 2)
    dist.broadcast(tensor, 1)
    expect(tensor, data(1) * 2)


def all_to_all(rank):
    received = torch.empty(4 * WORLD, device="cuda")
    dist.all_to_all_single(received, data(rank).cuda())
    expect(received, everyones().chunk(WORLD, 1)[rank].flatten())
    sizes = list(range(WORLD))  # rank r gets r elements from everybody
    received = torch.empty(rank * WORLD, device="cuda")
    dist.all_to_all_single(received, data(rank)[: sum(sizes)].cuda(), [rank] * WORLD, sizes)
    expect(received, everyones()[:, : sum(sizes)].split(sizes, 1)[rank].flatten())


def subgroups(rank):
    members = [0, WORLD - 1]
    group = dist.new_group(members)
    if rank in members:
        tensor = data(rank).cuda()
        dist.all_reduce(tensor, group=group)
        expect(tensor, everyones()[members].sum(0))


def grouped_sends(rank):
    count = 700_000  # more than the emulator's buffer holds
    sent = data(rank, count).cuda()
    first, second = torch.empty_like(sent), torch.empty(3, device="cuda")
    left, right = (rank - 1) % WORLD, (rank + 1) % WORLD
    operations = [dist.P2POp(dist.isend, tensor, right) for tensor in (sent, -sent[:3])]
    operations += [dist.P2POp(dist.irecv, tensor, left) for tensor in (first, second)]
    for work in dist.batch_isend_irecv(operations):
        work.wait()
    expect(first, data(left, count))
    expect(second, -data(left, count)[:3])


def graph_replays(rank):
    tensor = data(rank).cuda()
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        dist.all_reduce(tensor)
    graph.replay()
    dist.all_reduce(tensor)
    graph.replay()
    expect(tensor, everyones().sum(0) * WORLD**2)
    graph.reset()


def blocking_sends(rank):
    """Two ranks that both send first wait for each other. The job ends in that state."""
    dist.barrier()
    if rank < 2:
        large = 1 << (10 if gpu_controls.EMULATED else 26)  # real NCCL buffers a small send
        tensor = torch.zeros(large, device="cuda")
        sent = dist.isend(tensor, 1 - rank)
        dist.irecv(torch.empty_like(tensor), 1 - rank)
        time.sleep(0.5)
        assert not sent.is_completed()


CHECKS = (
    reductions,
    premultiplied_sums,
    rooted_and_gathering,
    all_to_all,
    subgroups,
    grouped_sends,
    graph_replays,
    blocking_sends,
)


def run_rank(rank, backend, folder):
    if torch.cuda.device_count() < WORLD:
        os.environ["NCCL_HOSTID"] = f"rank{rank}"
    torch.cuda.set_device(device := torch.device("cuda", rank % torch.cuda.device_count()))
    dist.init_process_group(
        backend,
        f"file://{folder}/store",
        rank=rank,
        world_size=WORLD,
        device_id=device,
    )
    for check in CHECKS:
        check(rank)
        with (folder / f"passed-{rank}").open("a") as passed:
            print(check.__name__, file=passed)


def main(backend, folder):
    fork = multiprocessing.get_context("fork")
    ranks = [fork.Process(target=run_rank, args=(r, backend, folder)) for r in range(WORLD)]
    for process in ranks:
        process.start()
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline and not any(process.exitcode for process in ranks):
        if not any(process.is_alive() for process in ranks):
            return 0
        time.sleep(0.05)
    for process in ranks:
        process.kill()
        process.join()
    return 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], Path(sys.argv[2])))
