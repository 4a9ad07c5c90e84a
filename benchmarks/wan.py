"""All-reduces over a wide-area network: ours by one or several connections, plain and quantised.

::

    python benchmarks/wan.py [--members 2 4] [--mib 4] [--rate 100] [--delay 25] [--loss 0 0.001]

Members are processes in network namespaces; a relay (wan_net.py) gives every link its rate, its
delay each way and its loss.  Float32 sums in place, gloo beside them, under each of the kernel's
congestion controls; the arms take turns, in every round.  An arm that has used up its seconds sits
out the rest, so that a slow one does not hold up the others for long.  It needs root.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import time
from collections.abc import Sequence
from multiprocessing import get_context
from multiprocessing.connection import Connection
from statistics import median

from common import Columns, Record, print_records, write_results
from summaries import condensed
from wan_net import NotAllowedError, Quality, Wan, enter

MIB = 1 << 20
ARMS = {  # connections, bits
    "gloo": (0, 0),
    "ftrain, 1 connection": (1, 0),
    "ftrain, 8 connections": (8, 0),
    "ftrain, 1 connection, 8 bits": (1, 8),
    "ftrain, 8 connections, 8 bits": (8, 8),
}


def serve(rank: int, ranks: int, pipe: Connection, where: tuple[str, str, str]) -> None:
    """One member: runs what the pipe asks for."""
    namespace, address, folder = where
    enter(namespace)
    os.environ["GLOO_SOCKET_IFNAME"] = "path0"
    import torch
    import torch.distributed as dist

    from ftrain.comms.fleet.protocol.ring.ring import Kind
    from ftrain.comms.fleet.ring.arithmetic import Arithmetic, Reduction
    from ftrain.comms.fleet.ring.quantise import Quantisation, Scheme
    from ftrain.comms.fleet.ring.rendezvous import RingRendezvous, RingSettings
    from ftrain.comms.fleet.ring.work import Work
    from ftrain.comms.protocol.handshake import Identity

    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{folder}/g", rank=rank, world_size=ranks)
    meeting = RingRendezvous(Identity("bench", "rank", rank, 1), bytes(32), address)
    pipe.send(meeting.place)
    places = pipe.recv()
    rings = {
        connections: meeting.join(
            connections, places, RingSettings(connections=connections), timeout_s=30
        )
        for connections in sorted({connections for connections, _ in ARMS.values()} - {0})
    }
    how = Arithmetic(Reduction.SUM, torch.float32)
    while (asked := pipe.recv()) is not None:
        arm, nbytes = asked
        connections, bits = ARMS[arm]
        tensor = torch.full((nbytes // 4,), float(rank))
        part = memoryview(tensor.view(torch.uint8).numpy())
        quantise = Quantisation(Scheme.MIN_MAX, bits) if bits else None
        work = Work(Kind.ALL_REDUCE, tensor.numel(), 4, part, part, how, quantise=quantise)
        pipe.send("ready")
        pipe.recv()
        cores_s, began_s = time.process_time(), time.monotonic()
        if connections:
            rings[connections].begin(work).wait(120)
        else:
            dist.all_reduce(tensor)
        ended_s, cores_s = time.monotonic(), time.process_time() - cores_s
        right = bool((tensor == sum(range(ranks))).all())
        pipe.send((began_s, ended_s, cores_s, right))
    for one in (*rings.values(), meeting):
        one.close()
    dist.destroy_process_group()


def measure(
    wan: Wan, ranks: int, mib: int, rounds: int, seconds: float
) -> dict[str, list[tuple[float, float]]]:
    """Wall and core time of every round of every arm."""
    context = get_context("spawn")
    pipes: list[Connection] = []
    processes = []
    rows: dict[str, list[tuple[float, float]]] = {arm: [] for arm in ARMS}
    with tempfile.TemporaryDirectory() as folder:
        for rank in range(ranks):
            ours, theirs = context.Pipe()
            where = (wan.namespace(rank), wan.address(rank), folder)
            arguments = (rank, ranks, theirs, where)
            processes.append(context.Process(target=serve, args=arguments, daemon=True))
            processes[-1].start()
            theirs.close()
            pipes.append(ours)
        places = [pipe.recv() for pipe in pipes]
        for message in (places, *((arm, mib * MIB) for _ in range(rounds + 1) for arm in ARMS)):
            if message is not places and sum(wall for wall, _ in rows[message[0]]) > seconds:
                continue
            _tell(pipes, message)
            if message is places:
                continue
            for pipe in pipes:
                pipe.recv()
            _tell(pipes, "go")
            found = [pipe.recv() for pipe in pipes]
            if not all(right for *_, right in found):
                raise SystemExit(f"{message[0]}: a sum is wrong")
            wall_s = max(ended for _, ended, _, _ in found) - min(began for began, *_ in found)
            rows[message[0]].append((wall_s, sum(cores_s for _, _, cores_s, _ in found)))
        _tell(pipes, None)
        for process in processes:
            process.join(20)
    return rows


def _tell(pipes: Sequence[Connection], message: object) -> None:
    for pipe in pipes:
        pipe.send(message)


def judged(rows: dict[str, list[tuple[float, float]]], about: Record) -> list[Record]:
    """A record for each arm; its first round, which warms connections up, counts if it is alone."""
    records = []
    for arm, each in rows.items():
        kept = each[1:] or each
        walls_s = [wall_s for wall_s, _ in kept]
        record = {**about, "arm": arm, "wall_s": median(walls_s), "walls_s": walls_s}
        record["cores_s"] = median(cores_s for _, cores_s in kept)
        records.append(record)
    for record in records:
        record["wall_ratio"] = record["wall_s"] / records[0]["wall_s"]
    return records


COLUMNS: Columns = (
    ("members", lambda r: str(r["members"])),
    ("loss", lambda r: f"{r['loss']:.1%}"),
    ("control", lambda r: r["control"]),
    ("", lambda r: r["arm"]),
    ("wall", lambda r: f"{r['wall_s']:.2f} s"),
    ("of gloo's", lambda r: f"{r['wall_ratio']:.2f}"),
    ("core time", lambda r: f"{r['cores_s'] * 1e3:.0f} ms"),
)


def main() -> None:
    """Measure, print, write."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    parser.add_argument("--members", type=int, nargs="+", default=[2, 4])
    parser.add_argument("--mib", type=int, default=4)
    parser.add_argument("--rate", type=float, default=100, help="Mbit/s of each link")
    parser.add_argument("--delay", type=float, default=25, help="ms, each way")
    parser.add_argument("--loss", type=float, nargs="+", default=[0.0, 0.001])
    parser.add_argument("--control", nargs="+", default=["cubic", "bbr"])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=5, help="of each arm, at most one more")
    parser.add_argument("--no-results", action="store_true")
    options = parser.parse_args()
    records: list[Record] = []
    try:
        for members in options.members:
            for loss in options.loss:
                quality = Quality(options.rate, options.delay, loss)
                for control in options.control:
                    with Wan(members, quality, control=control) as wan:
                        rows = measure(wan, members, options.mib, options.rounds, options.seconds)
                    about = {"members": members, "loss": loss, "control": control}
                    records += judged(rows, about)
    except NotAllowedError as error:
        sys.exit(str(error))
    title = f"{options.mib} MiB, {options.rate:g} Mbit/s, {options.delay:g} ms each way"
    print_records(title, COLUMNS, records)
    if not options.no_results:
        results = {"mib": options.mib, "rate_mbit": options.rate, "records": records}
        write_results("wan", condensed(results, "walls_s"))


if __name__ == "__main__":
    main()
