"""What the Prometheus endpoint costs a job with short steps.

Two ranks train throughout.  Windows with one scrape alternate with windows in which the exporter is
stopped by SIGSTOP, so drift of the machine affects both alike.
"""

from __future__ import annotations

import argparse
import os
import signal
import socket
import tempfile
import time
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from statistics import mean, median, stdev

from common import FTRAIN, ROOT, Record, launched, print_table, write_results

from ftrain.launch.common.processes.children import children_of


def scrape(port: int) -> float:
    """Scrape as Prometheus does; returns the seconds that it took."""
    began_s = time.monotonic()
    with closing(HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
        connection.request("GET", "/metrics", headers={"Accept-Encoding": "gzip"})
        response = connection.getresponse()
        if response.status != 200 or not response.read():
            raise RuntimeError(f"the scrape failed with status {response.status}")
    return time.monotonic() - began_s


def cpu_s(pid: int) -> float:
    """User and system time of a process."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def measure(folder: Path, pairs: int, window_s: float) -> Record:
    """Mean step times with and without export, and the exporter's CPU time."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    options = ["--nproc-per-node=2", f"--run-dir={folder}", f"metrics.port={port}"]
    options.append("snapshot.every_steps=1")
    script = ROOT / "benchmarks" / "metrics_export_job.py"
    with launched([*FTRAIN, "launch", *options, script], folder) as launch:
        launch.wait_for(lambda records: len(records) > 100, 120)
        (exporter,) = (
            pid
            for pid in children_of(launch.process.pid)
            if b"launch.exporter" in Path(f"/proc/{pid}/cmdline").read_bytes()
        )
        scrape(port)
        before_s, scrapes_s = cpu_s(exporter), []
        windows: dict[bool, list[range]] = {False: [], True: []}
        for number in range(2 * pairs):
            on = number % 4 in (1, 2)
            began_ns = time.monotonic_ns()
            os.kill(exporter, signal.SIGCONT if on else signal.SIGSTOP)
            time.sleep(window_s / 4)
            if on:
                scrapes_s.append(scrape(port))
            time.sleep(max(0.0, began_ns / 1e9 + window_s - time.monotonic()))
            windows[on].append(range(began_ns, time.monotonic_ns()))
        used_s = cpu_s(exporter) - before_s
        ends_ns = [record["t_ns"] for record in launch.records() if record["rank"] == 0]

    def step_ms(window: range) -> float:
        inside = [t_ns for t_ns in ends_ns if t_ns in window]
        return (inside[-1] - inside[0]) / (len(inside) - 1) / 1e6

    off_ms, on_ms = ([step_ms(window) for window in windows[on]] for on in (False, True))
    slowdowns = [100 * (b - a) / mean(off_ms) for a, b in zip(off_ms, on_ms, strict=True)]
    return {
        "pairs": pairs,
        "scrape_interval_s": window_s,
        "step_off_ms": mean(off_ms),
        "step_on_ms": mean(on_ms),
        "slowdown_percent": mean(slowdowns),
        "standard_error_percent": stdev(slowdowns) / pairs**0.5,
        "exporter_percent_of_a_core": 100 * used_s / (pairs * window_s),
        "scrape_median_ms": 1e3 * median(scrapes_s),
    }


def main() -> None:
    """Measure, print and store."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pairs", type=int, default=36, help="pairs of one-second windows")
    pairs = parser.parse_args().pairs
    with tempfile.TemporaryDirectory() as folder:
        result = measure(Path(folder), pairs, 1.0)
    print_table("Cost of metrics export", ("figure", "value"), list(result.items()))
    write_results("metrics_export", result)


if __name__ == "__main__":
    main()
