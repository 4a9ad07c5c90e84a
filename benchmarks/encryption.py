"""All-reduces with TLS beside the same without it, on loopback and at 1 Gbit/s.

::

    python benchmarks/encryption.py [--mib 64] [--rounds 9]

Two ranks sum float32 in place, each behind a shared port; the arms take turns, in every round.
The slow link is a veth pair between network namespaces, with a token bucket at each end, so this
needs root.  In the *busy* arms each rank's main thread competes for the GIL meanwhile: with small
torch operations, as a training loop does, or at worst with Python code that never releases it.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from multiprocessing import get_context
from multiprocessing.connection import Connection
from statistics import median
from typing import NamedTuple

from common import Columns, Record, print_records, write_results
from summaries import condensed
from wan_net import enter

MIB = 1 << 20
HOSTS = ("10.78.0.1", "10.78.0.2")
PORT = 29500


class Arm(NamedTuple):
    """One way to reduce."""

    connections: int
    busy: str  # "torch", "Python" or ""
    encrypt: bool

    def size(self, nbytes: int) -> int:
        """The bytes that it reduces; the slowest arms take fewer."""
        return nbytes // 8 if self.busy == "Python" else nbytes


ARMS = [
    Arm(connections, busy, encrypt)
    for connections, busy in ((1, ""), (8, ""), (1, "torch"), (1, "Python"))
    for encrypt in (False, True)
]


def serve(rank: int, pipe: Connection, namespace: str) -> None:
    """One rank: runs what the pipe asks for."""
    enter(namespace)
    import torch

    from ftrain.comms.fleet.protocol.ring.ring import Kind
    from ftrain.comms.fleet.ring.arithmetic import Arithmetic, Reduction
    from ftrain.comms.fleet.ring.rendezvous import RingRendezvous, RingSettings
    from ftrain.comms.fleet.ring.work import Work
    from ftrain.comms.protocol.handshake import Identity
    from ftrain.comms.transport.shared_port import SharedPort

    torch.set_num_threads(1)
    with ExitStack() as stack:
        stack.enter_context(SharedPort([HOSTS[rank]], PORT)).start()
        rings = {}
        for arm in ARMS:
            identity = Identity("bench", "rank", rank, 1)
            meeting = RingRendezvous(
                identity, bytes(32), HOSTS[rank], port=PORT, encrypt=arm.encrypt
            )
            stack.enter_context(closing(meeting))
            pipe.send(meeting.place)
            settings = RingSettings(share_memory=False, connections=arm.connections)
            ring = meeting.join(1, pipe.recv(), settings, timeout_s=30)
            rings[arm] = stack.enter_context(closing(ring))
        how = Arithmetic(Reduction.SUM, torch.float32)
        small = torch.ones(64, 64)
        while (asked := pipe.recv()) is not None:
            arm, nbytes = asked
            tensor = torch.full((nbytes // 4,), float(rank + 1))
            part = memoryview(tensor.view(torch.uint8).numpy())
            pipe.send("ready")
            pipe.recv()
            cores_s = time.process_time()
            began_s = time.monotonic()
            handle = rings[arm].begin(Work(Kind.ALL_REDUCE, tensor.numel(), 4, part, part, how))
            while arm.busy and not handle.over:
                if arm.busy == "torch":
                    torch.mm(small, small).relu().sum()
            handle.wait(120)
            ended_s = time.monotonic()
            cores_s = time.process_time() - cores_s
            pipe.send((began_s, ended_s, cores_s, bool((tensor == 3).all())))


@contextmanager
def network(rate_mbit: int) -> Iterator[list[str]]:
    """Each rank's namespace: two with a link of ``rate_mbit``, or for 0 the same one."""
    names = [f"encryption{os.getpid()}-{rank if rate_mbit else 0}" for rank in range(len(HOSTS))]
    with ExitStack() as stack:
        for name in set(names):
            run(f"ip netns add {name}")
            stack.callback(run, f"ip netns del {name}")
            run(f"ip -n {name} link set lo up")
        device = "wan" if rate_mbit else "lo"
        if rate_mbit:
            run(f"ip -n {names[0]} link add wan type veth peer name wan netns {names[1]}")
        for name, host in zip(names, HOSTS, strict=True):
            run(f"ip -n {name} address add {host}/24 dev {device}")
            run(f"ip -n {name} link set {device} up")
            if rate_mbit:
                bucket = f"tbf rate {rate_mbit}mbit burst 256k latency 50ms"
                run(f"tc -n {name} qdisc add dev wan root {bucket}")
        yield names


def run(command: str) -> None:
    """Run a command whose words have no spaces."""
    subprocess.run(command.split(), check=True)


def measure(
    namespaces: list[str], nbytes: int, rounds: int
) -> dict[Arm, list[tuple[float, float]]]:
    """Wall and core time of every round of every arm, after one that warms it up."""
    context = get_context("spawn")
    pipes = []
    processes = []
    for rank, namespace in enumerate(namespaces):
        ours, theirs = context.Pipe()
        processes.append(context.Process(target=serve, args=(rank, theirs, namespace), daemon=True))
        processes[-1].start()
        theirs.close()
        pipes.append(ours)

    def tell(message: object) -> None:
        for pipe in pipes:
            pipe.send(message)

    for _ in ARMS:
        tell([pipe.recv() for pipe in pipes])
    rows: dict[Arm, list[tuple[float, float]]] = {arm: [] for arm in ARMS}
    for arm in ARMS * (rounds + 1):
        tell((arm, arm.size(nbytes)))
        for pipe in pipes:
            pipe.recv()
        tell("go")
        began, ended, cores, right = zip(*(pipe.recv() for pipe in pipes), strict=True)
        if not all(right):
            raise SystemExit(f"{arm}: a sum is wrong")
        rows[arm].append((max(ended) - min(began), sum(cores)))
    tell(None)
    for process in processes:
        process.join(20)
    return {arm: each[1:] for arm, each in rows.items()}


def judged(rows: dict[Arm, list[tuple[float, float]]], link: str, nbytes: int) -> list[Record]:
    """A record for each arm.  Each of two ranks sends and receives the tensor's size."""
    records = []
    for arm, each in rows.items():
        walls_s = [wall_s for wall_s, _ in each]
        plain_s = median(wall_s for wall_s, _ in rows[arm._replace(encrypt=False)])
        record: Record = {"link": link, **arm._asdict(), "walls_s": walls_s}
        record["wall_s"] = median(walls_s)
        record["wall_ratio"] = record["wall_s"] / plain_s
        record["cores_s"] = median(cores_s for _, cores_s in each)
        record["gbit_per_s"] = 8 * arm.size(nbytes) / record["wall_s"] / 1e9
        records.append(record)
    return records


COLUMNS: Columns = (
    ("link", lambda r: r["link"]),
    ("connections", lambda r: str(r["connections"])),
    ("busy with", lambda r: r["busy"]),
    ("", lambda r: "TLS" if r["encrypt"] else "plain"),
    ("wall", lambda r: f"{r['wall_s'] * 1e3:.0f} ms"),
    ("of plain", lambda r: f"{r['wall_ratio']:.2f}"),
    ("each way", lambda r: f"{r['gbit_per_s']:.2f} Gbit/s"),
    ("core time", lambda r: f"{r['cores_s'] * 1e3:.0f} ms"),
)


def main() -> None:
    """Measure, print, write."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    parser.add_argument("--mib", type=int, default=64)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--no-results", action="store_true")
    options = parser.parse_args()
    if os.geteuid():
        sys.exit("a network namespace takes root")
    records: list[Record] = []
    for link, rate_mbit in (("loopback", 0), ("1 Gbit/s", 1000)):
        with network(rate_mbit) as namespaces:
            rows = measure(namespaces, options.mib * MIB, options.rounds)
        records += judged(rows, link, options.mib * MIB)
    print_records(f"all-reduce of {options.mib} MiB on two ranks", COLUMNS, records)
    if not options.no_results:
        write_results("encryption", condensed({"mib": options.mib, "records": records}, "walls_s"))


if __name__ == "__main__":
    main()
