"""Two ways between two members, one of which turns bad for a while: what sums take meanwhile.

::

    python benchmarks/paths.py [--mib 1] [--seconds 4] [--connections 8]

Two members in network namespaces (wan_net.py) with two interfaces each add up one tensor after the
other.  After some seconds the second way drops to a tenth of its rate, loses a tenth of its
packets, or all of them, in both directions; then it is as before.  It needs root.
"""

from __future__ import annotations

import argparse
import sys
import time
from multiprocessing import get_context
from multiprocessing.connection import Connection
from statistics import median

from common import Columns, Record, print_records, write_results
from summaries import condensed
from wan_net import NotAllowedError, Quality, Wan, enter

GOOD = Quality(rate_mbit=50, delay_ms=10)
FAULTS = {
    "a tenth of the rate": Quality(rate_mbit=5, delay_ms=10),
    "a tenth of packets lost": Quality(rate_mbit=50, delay_ms=10, loss=0.1),
    "cut": Quality(rate_mbit=50, delay_ms=10, loss=1),
}


def serve(rank: int, pipe: Connection, namespace: str, hosts: list[str], connections: int) -> None:
    """One member: adds up until it is told to stop, and sends when each sum began and ended."""
    enter(namespace)
    import torch

    from ftrain.comms.fleet.protocol.ring.ring import Kind
    from ftrain.comms.fleet.ring.arithmetic import Arithmetic, Reduction
    from ftrain.comms.fleet.ring.rendezvous import RingRendezvous, RingSettings
    from ftrain.comms.fleet.ring.work import Work
    from ftrain.comms.protocol.handshake import Identity

    torch.set_num_threads(1)
    identity = Identity("bench", "rank", rank, 1)
    meeting = RingRendezvous(identity, bytes(32), hosts[0], ways=hosts[1:])
    pipe.send(meeting.place)
    ring = meeting.join(1, pipe.recv(), RingSettings(connections=connections), timeout_s=10)
    how = Arithmetic(Reduction.MAX, torch.float32)
    tensor = torch.full((pipe.recv() // 4,), float(rank))
    part = memoryview(tensor.view(torch.uint8).numpy())
    going, spans = torch.ones(1), []
    word = memoryview(going.view(torch.uint8).numpy())
    lowest = Arithmetic(Reduction.MIN, torch.float32)
    while going.item():
        began_s = time.monotonic()
        ring.begin(Work(Kind.ALL_REDUCE, tensor.numel(), 4, part, part, how)).wait(60)
        spans.append((began_s, time.monotonic()))
        going.fill_(0.0 if pipe.poll() else 1.0)
        ring.begin(Work(Kind.ALL_REDUCE, 1, 4, word, word, lowest)).wait(60)
    pipe.send(spans)
    ring.close()
    meeting.close()


def measure(fault: Quality, nbytes: int, seconds: float, connections: int) -> Record:
    """Good, bad and good again, for so many seconds each."""
    context = get_context("spawn")
    pipes, processes = [], []
    with Wan(2, GOOD, paths=2) as wan:
        for rank in range(2):
            ours, theirs = context.Pipe()
            hosts = [wan.address(rank, path) for path in range(2)]
            arguments = (rank, theirs, wan.namespace(rank), hosts, connections)
            processes.append(context.Process(target=serve, args=arguments, daemon=True))
            processes[-1].start()
            pipes.append(ours)
        places = [pipe.recv() for pipe in pipes]
        for pipe in pipes:
            pipe.send(places)
            pipe.send(nbytes)
        time.sleep(seconds)
        turned_s = time.monotonic()
        wan.change(fault, path=1)
        time.sleep(seconds)
        back_s = time.monotonic()
        wan.change(GOOD, path=1)
        time.sleep(seconds)
        pipes[0].send("stop")
        spans, _ = (pipe.recv() for pipe in pipes)
        for process in processes:
            process.join(20)
    return judged(spans, turned_s, back_s)


def judged(spans: list[tuple[float, float]], turned_s: float, back_s: float) -> Record:
    """Times of sums before, while and after; when the bad way was relieved."""
    before = [e - b for b, e in spans if e < turned_s][3:]
    bad = [(b, e) for b, e in spans if turned_s <= e and b < back_s]
    settled = median(e - b for b, e in bad[len(bad) // 2 :])
    slow = [e for b, e in bad if e - b > 1.5 * settled]
    after = [e - b for b, e in spans if b > back_s]
    return {
        "before_s": median(before),
        "longest_s": max(e - b for b, e in bad),
        "relieved_s": max(slow, default=turned_s) - turned_s,
        "meanwhile_s": settled,
        "after_s": median(after[len(after) // 2 :]),
        "bad_s": [e - b for b, e in bad],
    }


COLUMNS: Columns = (
    ("the second way", lambda r: r["fault"]),
    ("before", lambda r: f"{r['before_s'] * 1e3:.0f} ms"),
    ("longest", lambda r: f"{r['longest_s'] * 1e3:.0f} ms"),
    ("last slow one ends after", lambda r: f"{r['relieved_s'] * 1e3:.0f} ms"),
    ("meanwhile", lambda r: f"{r['meanwhile_s'] * 1e3:.0f} ms"),
    ("when it is good again", lambda r: f"{r['after_s'] * 1e3:.0f} ms"),
)


def main() -> None:
    """Measure, print, write."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    parser.add_argument("--mib", type=float, default=1)
    parser.add_argument("--seconds", type=float, default=4, help="before, while and after")
    parser.add_argument("--connections", type=int, default=8)
    parser.add_argument("--no-results", action="store_true")
    options = parser.parse_args()
    nbytes = int(options.mib * (1 << 20))
    records: list[Record] = []
    try:
        for name, fault in FAULTS.items():
            record = measure(fault, nbytes, options.seconds, options.connections)
            records.append({"fault": name, "connections": options.connections, **record})
    except NotAllowedError as error:
        sys.exit(str(error))
    title = f"sums of {options.mib:g} MiB by two ways of {GOOD.rate_mbit:g} Mbit/s"
    print_records(f"{title}, {options.connections} connections", COLUMNS, records)
    if not options.no_results:
        results = {"mib": options.mib, "records": records}
        write_results("paths", condensed(results, "bad_s"))


if __name__ == "__main__":
    main()
