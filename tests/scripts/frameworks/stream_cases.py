"""The four streaming libraries over the numbers below SIZE, as their manuals use them.

Each function imports its own library.  ``files`` is the folder that :func:`write_files` has filled.
"""

import functools
import gc
import io
import itertools
import os
import random
import sys
import tarfile
import types
from pathlib import Path

import torch
from torch.utils.data import DataLoader

SIZE, SHARDS, BATCH = 54, 6, 4  # the last batches of an epoch are short


def import_mosaic():
    """Without ``streaming.vision``, which needs torchvision, and ``streaming.text``."""
    for name in ("streaming.vision", "streaming.text"):
        sys.modules.setdefault(name, types.ModuleType(name))
    import streaming

    # It takes the first free number for its shared memory, which concurrent jobs race for.
    first = int(os.environ["MOSAIC_FIRST_PREFIX"])
    streaming.base.shared.prefix._each_prefix_int = lambda: itertools.count(first)
    return streaming


def write_files(library, files):
    each = SIZE // SHARDS
    if library == "litdata":
        from litdata.streaming import Cache

        for name, first in (("lit", 0), ("lit2", 100)):
            (files / name).mkdir()
            cache = Cache(str(files / name), chunk_size=each)
            for number in range(SIZE):
                cache[number] = first + number
            cache.done()
            cache.merge()
    elif library == "mosaic":
        options = {"out": str(files / "mds"), "columns": {"x": "int"}, "size_limit": 300}
        with import_mosaic().MDSWriter(**options) as writer:
            for number in range(SIZE):
                writer.write({"x": number})
    elif library == "webdataset":
        for shard in range(SHARDS):
            with tarfile.open(files / f"{shard}.tar", "w") as archive:
                for number in range(shard * each, (shard + 1) * each):
                    entry = tarfile.TarInfo(f"{number}.cls")
                    entry.size = len(str(number))
                    archive.addfile(entry, io.BytesIO(str(number).encode()))


def noisy(number):
    return number + random.random()


def noisy_batch(rows):
    return torch.tensor([noisy(row["x"]) for row in rows])


def loader_options(workers=0, persistent=False, batch_size=BATCH):
    return {"batch_size": batch_size, "num_workers": workers, "persistent_workers": persistent}


def huggingface_stream(shuffle=True):
    from datasets import Dataset

    stream = Dataset.from_dict({"x": range(SIZE)}).to_iterable_dataset(num_shards=SHARDS)
    if shuffle:
        stream = stream.shuffle(seed=1, buffer_size=8, max_buffer_input_shards=shuffle)
    return stream.map(lambda row: {"x": row["x"]})


def huggingface(files, shuffle=1, stateful=False, **options):
    """``shuffle`` is the number of shards that feed the buffer; the library's default is 10."""
    from datasets.distributed import split_dataset_by_node
    from torchdata.stateful_dataloader import StatefulDataLoader

    stream = huggingface_stream(shuffle)
    if torch.distributed.is_initialized():
        place = torch.distributed.get_rank(), torch.distributed.get_world_size()
        stream = split_dataset_by_node(stream, *place)
    return (StatefulDataLoader if stateful else DataLoader)(stream, **loader_options(**options))


def litdata(files, own_loader=True, mixed=None, transform=None, backend=None, **options):
    import litdata

    # For each epoch it would collect all objects of torch and the trainers, at 0.5 s each time.
    gc.freeze()
    gc.unfreeze = lambda: None

    def dataset(name):
        return litdata.StreamingDataset(str(files / name), shuffle=True, transform=transform)

    data = dataset("lit")
    if mixed is not None:
        kind = (
            litdata.ParallelStreamingDataset
            if "length" in mixed
            else litdata.CombinedStreamingDataset
        )
        data = kind([data, dataset("lit2")], **mixed)
    options = loader_options(**options) | ({"backend": backend} if backend else {})
    return (litdata.StreamingDataLoader if own_loader else DataLoader)(data, **options)


def mosaic(files, own_loader=True, cache=None, collate=None, **options):
    streaming = import_mosaic()
    place = {"remote": str(files / "mds"), "local": cache} if cache else {"local": files / "mds"}
    dataset = streaming.StreamingDataset(
        **{key: str(path) for key, path in place.items()}, batch_size=BATCH, shuffle=True
    )
    kind = streaming.StreamingDataLoader if own_loader else DataLoader
    return kind(dataset, collate_fn=collate, **loader_options(**options))


def webdataset(files, order="deterministic", **options):
    import webdataset as wds

    urls = str(files / f"{{0..{SHARDS - 1}}}.tar")
    source = functools.partial(wds.WebDataset, urls, nodesplitter=wds.split_by_node, seed=3)
    if order == "deterministic":
        dataset = source(shardshuffle=SHARDS, detshuffle=True).compose(wds.detshuffle(8))
    elif order == "own_generator":
        dataset = source(shardshuffle=False).shuffle(8, rng=random.Random(4))
    elif order == "system_seed":
        stages = wds.SimpleShardList(urls), wds.resampled(SHARDS), wds.tarfile_to_samples()
        dataset = wds.FluidWrapper(wds.DataPipeline(*stages)).shuffle(8, seed=1)
    elif order == "unseeded":
        dataset = source(shardshuffle=SHARDS).shuffle(8)
    else:
        dataset = source(shardshuffle=False, resampled=True).shuffle(8)
    dataset = dataset.decode().to_tuple("cls").batched(BATCH)
    loader = wds.WebLoader(dataset, **loader_options(**options) | {"batch_size": None})
    if order == "resampled":
        return loader.unbatched().shuffle(8).batched(BATCH).with_epoch(10)
    return loader


def numbers(batch):
    if isinstance(batch, dict):
        batch = batch["x"]
    return torch.as_tensor(batch[0] if isinstance(batch, list | tuple) else batch).tolist()


def set_epoch(loader, epoch):
    """What a plain loop calls.  The loaders of LitData and MosaicML count the epochs."""
    dataset = getattr(loader, "dataset", None)
    if hasattr(dataset, "set_epoch") and type(loader).__name__ != "StreamingDataLoader":
        dataset.set_epoch(epoch)


def build(library, files, **options):
    return globals()[library](Path(files), **options)
