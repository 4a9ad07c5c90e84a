"""A job's ranks as threads of this process, with torch's threaded process group.

They build real DTensors and FSDP2 modules, and save and restore as a Session's backends do.
"""

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import torch
import torch.distributed as dist
from torch.testing._internal.distributed import multi_threaded_pg as threaded

from ftrain.checkpoint.capture.live_parts import live_parts
from ftrain.checkpoint.formats.codec import encode_tree
from ftrain.checkpoint.formats.header import ImageIdentity
from ftrain.checkpoint.formats.image import ImageReader, ImageWriter
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.lazy_files import LazyFiles
from ftrain.checkpoint.storage.publisher import Contents, Publisher
from ftrain.checkpoint.tensors import plan_image
from ftrain.comms.protocol.messages import VersionId
from ftrain.launch.cli import main
from ftrain.runtime.state.loading.barrier import Point, RestoreBarrier
from ftrain.runtime.state.loading.progress import RestoreProgress
from ftrain.runtime.state.tensors.sharding import GroupView, reshard
from ftrain.runtime.state.training_state import TrainingState, named
from ftrain.runtime.step.restore.from_files import FileRestoration
from ftrain.runtime.step.restore.restoration import Restoration
from ftrain.runtime.step.restore.restorer import restore

VERSION = VersionId(1, 2)


def on_ranks(ranks, work):
    """``work()`` on each rank.  Returns the results by rank, or raises the first rank's error."""
    store = dist.HashStore()
    errors = {}

    def run(rank):
        dist.init_process_group("threaded", rank=rank, world_size=ranks, store=store)
        try:
            return work()
        except BaseException as error:
            errors[rank] = error
            threaded.ProcessLocalGroup.exception_handle(error)  # ends the others' collectives
        finally:
            dist.destroy_process_group()

    torch._C._distributed_c10d._set_thread_isolation_mode(True)
    threaded._install_threaded_pg()
    try:
        with ThreadPoolExecutor(ranks) as pool:
            results = list(pool.map(run, range(ranks)))
    finally:
        threaded._uninstall_threaded_pg()
        threaded.ProcessLocalGroup.reset()
        torch._C._distributed_c10d._set_thread_isolation_mode(False)
    for _, error in sorted(errors.items()):
        if not isinstance(error, SystemExit):
            raise error
    assert not errors
    return results


def state_of(model, optimizer, **objects):
    """This rank's state, with the arguments of a Session."""
    models = named(model, "model", torch.nn.Module)
    optimizers = named(optimizer, "optimizer", torch.optim.Optimizer)
    state = TrainingState(models, optimizers, objects, dist.get_rank(), dist.get_world_size())
    state.set_up_topology = state.topology()
    return state


def save(state, folder, **small):
    """On all ranks, which are on one node: write a checkpoint.  Returns this rank's snapshot."""
    rank = state.rank
    ranks = state.world_size
    tensors, tree = state.describe()
    encoded = encode_tree({"state": tree, **small})
    group = GroupView(rank, ranks, 0, tuple(range(ranks)))
    plan = plan_image(tensors, group.share, len(encoded), 4096)
    identity = ImageIdentity("run", state.set_up_topology, VERSION, rank, ranks, 0, os.getpid())
    store = DurableStore(folder)
    publisher = Publisher(store, "run")
    if rank == 0:
        publisher.begin(VERSION.epoch, None)
    dist.barrier()
    record = store.write_tensors(VERSION.epoch, identity, plan, live_parts(plan, tensors), encoded)
    records = [None] * ranks
    dist.all_gather_object(records, record)
    if rank == 0:
        publisher.publish(VERSION.epoch, VERSION, ranks, Contents(identity.topology, records, {}))
    buffer = bytearray(plan.total_bytes)
    writer = ImageWriter(buffer, plan, identity)
    writer.begin(encoded)
    for segment, data in zip(plan.segments, live_parts(plan, tensors), strict=True):
        writer.data[segment.offset : segment.offset + segment.nbytes] = data
    for chunk in range(writer.chunks):
        writer.finish_chunk(chunk)
    writer.seal()
    return ImageReader(buffer, where=f"rank {rank}'s snapshot")


def load(state, source):
    """On all ranks: restore from a list of snapshots, or from a folder's checkpoint."""
    store = dist.distributed_c10d._get_default_store()
    barrier = RestoreBarrier(store, state.world_size, "restore", timeout_s=60)
    progress = RestoreProgress(barrier=barrier)
    reshard(state.models.values())
    try:
        if isinstance(source, list):
            restoration = Restoration(source, progress=progress)
            return restore(state, restoration, state.rank, state.topology())
        with closing(LazyFiles(DurableStore(source).find())) as files:
            restoration = FileRestoration(files, state.rank, progress=progress)
            return restore(state, restoration, state.rank, state.topology())
    except BaseException:
        barrier.release(*Point)
        raise


def export(folder, *options):
    """What ``ftrain checkpoints export --to torch`` writes."""
    out = folder.with_name(f"{folder.name}{''.join(options)}.pt")
    assert not main(["checkpoints", "export", str(folder), str(out), "--to", "torch", *options])
    return torch.load(out, weights_only=True)


def imported(weights, folder):
    """The checkpoint directory that ``ftrain checkpoints import`` makes of ``weights``."""
    path = folder.with_suffix(".pt")
    torch.save(weights, path)
    assert not main(["checkpoints", "import", str(path), str(folder), "--from", "torch"])
    return folder / "checkpoints"
