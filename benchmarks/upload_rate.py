"""The rate of one file's upload, against that of obstore's own ``put``: ``upload.py --rate``.

Both send the same file of normally distributed float32 numbers to rclone's S3 server on loopback,
in turns.  Rates count the file's bytes before compression.  The server shares the machine's cores.
"""

from __future__ import annotations

import shutil
import socket
import statistics
import subprocess
import sysconfig
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import numpy as np
from common import print_table, write_results
from obstore.store import S3Store

from ftrain.checkpoint.boxes import Placement
from ftrain.checkpoint.file_io.files import LocalFile, page_buffer
from ftrain.checkpoint.file_io.rate_limit import Pace
from ftrain.checkpoint.formats.header import ImageIdentity
from ftrain.checkpoint.formats.image import ImageWriter
from ftrain.checkpoint.formats.image_plan import ImagePlan, Segment, lay_out
from ftrain.checkpoint.formats.segment_reader import Scratch, SegmentReader
from ftrain.checkpoint.formats.segment_writer import SegmentStream
from ftrain.checkpoint.remote.backends.multipart import PART_BYTES
from ftrain.checkpoint.remote.bucket import BucketStore
from ftrain.checkpoint.remote.place import Place
from ftrain.checkpoint.remote.store import RemoteStore
from ftrain.checkpoint.remote.upload import upload
from ftrain.comms.protocol.messages import Share, VersionId

KEY = "benchmark"
CHUNK_BYTES = 16 << 20


@contextmanager
def s3_server(folder: Path) -> Iterator[str]:
    """The URL of a server with a bucket called ``bucket``."""
    rclone = shutil.which("rclone", path=sysconfig.get_path("scripts")) or "rclone"
    (folder / "bucket").mkdir(parents=True)
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    command = [rclone, "serve", "s3", str(folder), "--addr", f"127.0.0.1:{port}", "--quiet"]
    # Otherwise rclone hashes the whole object for each HEAD request, which a real store does not.
    command += ["--etag-hash", ""]
    with subprocess.Popen([*command, "--auth-key", f"{KEY},{KEY}", "--config", ""]) as server:
        try:
            yield f"http://127.0.0.1:{port}"
        finally:
            server.kill()


def write_weights(path: Path, chunks: int) -> None:
    """Write one rank's checkpoint file."""
    nbytes = chunks * CHUNK_BYTES
    shape = (nbytes // 4,)
    segment = Segment("weights", "float32", shape, "0", 0, nbytes, Placement.whole(shape))
    plan = ImagePlan(lay_out([segment]), (Share("0", 0, 0, 1),), 0, CHUNK_BYTES)
    weights = np.random.default_rng(0).normal(0, 0.02, CHUNK_BYTES // 4).astype(np.float32)
    identity = ImageIdentity("run", "0" * 32, VersionId(1, 1), 0, 1, 0, 1)
    with path.open("wb") as file:
        stream = SegmentStream(file.write, identity, plan)
        for _ in range(chunks):  # each is compressed by itself, so repeating gains nothing
            stream.add(weights.data.cast("B"))
        stream.finish(b"")


def snapshot_of(path: Path) -> memoryview:
    """A sealed snapshot with the file's content."""
    with closing(SegmentReader(LocalFile(path))) as source:
        buffer = page_buffer(source.plan.total_bytes)
        writer = ImageWriter(buffer, source.plan, source.identity)
        writer.begin(b"")
        scratch = Scratch()
        for chunk in range(writer.chunks):
            start, stop = source.plan.layout.chunk_range(chunk)
            writer.data[start:stop] = source.read(chunk, scratch)
            writer.finish_chunk(chunk)
        writer.seal()
    return buffer


def measure(path: Path, url: str, rounds: int) -> tuple[dict[str, list[float]], float]:
    """The MB/s of each way to upload in each round, and a direct upload's CPU seconds per GB."""
    place = Place(f"s3://{KEY}:{KEY}@bucket?endpoint_override={url}&region=us-east-1")
    client = S3Store(
        "bucket",
        aws_endpoint_url_s3=url,
        access_key_id=KEY,
        secret_access_key=KEY,
        client_options={"allow_http": True},
    )

    def uncompressed() -> None:
        with path.open("rb") as file, place.writing("1/plain") as write:
            while data := file.read(1 << 20):
                write(data)

    def checkpoint() -> None:
        with closing(SegmentReader(LocalFile(path))) as source:
            upload(place, Pace(), 1, source, lambda nbytes: None)

    snapshot = snapshot_of(path)
    bucket = BucketStore(path.parent, RemoteStore(place))
    cpu_s = []

    def direct() -> None:
        began_s = time.process_time()
        bucket.write_image(1, VersionId(1, 1), 0, snapshot)
        cpu_s.append(time.process_time() - began_s)

    ways: dict[str, Callable[[], object]] = {
        "obstore, its defaults": lambda: client.put("1/plain", path),
        "obstore, ftrain's part size and connections": lambda: client.put(
            "1/plain", path, chunk_size=PART_BYTES, max_concurrency=place.limits.threads
        ),
        "ftrain, transfer only": uncompressed,
        "ftrain, direct from a snapshot": direct,
        "ftrain, compressed copy of a file": checkpoint,
    }
    rates: dict[str, list[float]] = {name: [] for name in ways}
    for _ in range(rounds):
        for name, send in ways.items():
            place.remove_folder("1")  # its retries also wait for the server to start
            began = time.perf_counter()
            send()
            rates[name].append(path.stat().st_size / 1e6 / (time.perf_counter() - began))
    return rates, statistics.median(cpu_s) / (len(snapshot) / 1e9)


def report(mib: int, rounds: int) -> None:
    """Measure, and print the ratios to obstore's better rate."""
    with tempfile.TemporaryDirectory() as folder, s3_server(Path(folder, "served")) as url:
        path = Path(folder, "rank0.seg")
        write_weights(path, max(1, (mib << 20) // CHUNK_BYTES))
        rates, cpu_s = measure(path, url, rounds)
    medians = {name: statistics.median(values) for name, values in rates.items()}
    best = max(rate for name, rate in medians.items() if name.startswith("obstore"))
    rows = [(name, round(rate), f"{rate / best:.0%}") for name, rate in medians.items()]
    print_table("Upload of one file", ("client", "median MB/s", "of obstore's rate"), rows)
    write_results("upload_rate", {"mib": mib, "mb_per_s": rates, "direct_cpu_s_per_gb": cpu_s})
