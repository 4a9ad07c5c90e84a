"""``ftrain selftest``: the command line, and the report as text."""

from __future__ import annotations

import signal
import sys
from collections import Counter
from collections.abc import Iterator, Sequence

import msgspec

from ftrain.comms.errors import UsageError
from ftrain.comms.host.process import LAUNCHER_SIGNALS
from ftrain.comms.transport.addresses import check_interfaces
from ftrain.configs.parser.resolve import resolve
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.common.output.formatting import age_text, size_text, table_text
from ftrain.launch.selftest.results import Host, Report
from ftrain.launch.selftest.run import Selftest
from ftrain.launch.supervisor.options import LaunchRequest, Parser, parse_launch

_OWN = ("--json", "-h", "--help")
_RATES = {
    "copy": "from the device into snapshot memory",
    "hash": "on one thread",
    "disk_write": "synced, in the checkpoint directory",
    "disk_read": "from there",
    "network": "snapshot traffic between hosts",
}


def selftest_command(tokens: Sequence[str]) -> int:
    """The command line; returns 0 if every check that could run held, else 1."""
    parser = Parser(
        prog="ftrain selftest",
        usage="ftrain selftest [--json] [launch options] [group=choice key=value ...]",
        description="Train a small built-in model on these devices and hosts through a resume, a "
        "killed rank, a hung rank and a lost node, compare it with plain PyTorch, and measure "
        "copy, hash, disk, network and all-reduce rates. On a cluster, run it on every host with "
        "the options of ftrain launch.",
        epilog="Exit codes: 0 passed, 1 failed, 2 wrong command line.",
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    found = parser.parse_args([token for token in tokens if token in _OWN])
    request = parse_launch([token for token in tokens if token not in _OWN])
    config = resolve(request.overrides, request.user_config)
    if config.launch.watch:
        raise UsageError("ftrain selftest tests recovery, and preset=watch has none: leave it out")
    _check(request, config)
    given = config.launch.nproc_per_node > 1 or any(
        override.lstrip("+").startswith("launch.nproc_per_node=") for override in request.overrides
    )
    for number in LAUNCHER_SIGNALS:  # end the launch, and clean up
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler)
    for note in request.notes:
        _say(note)
    report = Selftest(request, config, given, _say).run()
    print(msgspec.json.encode(report).decode() if found.json else report_text(report))
    return 0 if report.passed else 1


def _say(text: str) -> None:
    sys.stderr.write(f"ftrain: {text}\n")


def _check(request: LaunchRequest, config: FtrainConfig) -> None:
    if request.argv or request.no_python:
        raise UsageError(
            "ftrain selftest trains a model of its own: leave the script out, or check it with"
            " ftrain verify"
        )
    if request.print_config:
        raise UsageError("--cfg belongs to ftrain launch: leave it out")
    if config.faults.schedule or config.faults.replay:
        raise UsageError(
            "ftrain selftest injects its own faults: leave yours out, or add faults=none"
        )
    if config.fleet.numbers:
        raise UsageError(
            "a lost replica group changes the others' average, so such runs can't be compared:"
            " test one group, without --replica-groups or --join"
        )
    check_interfaces(config.snapshot.interfaces)


def report_text(report: Report) -> str:
    """The report for people."""
    checks = [(check.state, check.name, check.detail) for check in report.checks]
    warnings = [f"node {host.node}: {text}" for host in report.hosts for text in host.warnings]
    sections = [
        f"ftrain selftest: {report.layout}" if report.layout else "ftrain selftest",
        "\n".join(_host_lines(report.hosts)),
        table_text(checks) if checks else "",
        table_text(list(_rate_rows(report))) if report.slowest.copy else "",
        table_text(list(_link_rows(report.hosts))) if report.slowest.network else "",
        "\n".join(f"warning: {text}" for text in dict.fromkeys((*warnings, *report.warnings))),
        "\n".join(f"error: {text}" for text in report.errors),
        _verdict(report),
    ]
    return "\n\n".join(filter(None, sections))


def _host_lines(hosts: Sequence[Host]) -> Iterator[str]:
    """Equal hosts share their lines, so that one that differs stands out."""
    groups: dict[tuple[str, str], list[str]] = {}
    for host in hosts:
        versions = ", ".join(f"{name} {version}" for name, version in host.versions.items())
        gpus = ", ".join(f"{count} x {name}" for name, count in Counter(host.gpus).items())
        devices = f"{gpus or 'CPU'}, {host.backend}" if host.backend else "devices unknown"
        versions += f"\n  {host.hardware}" if host.hardware else ""
        groups.setdefault((devices, versions), []).append(f"node {host.node} ({host.name})")
    for (devices, versions), names in groups.items():
        yield f"{', '.join(names)}: {devices}\n  {versions}"


def _rate_rows(report: Report) -> Iterator[tuple[str, str, str]]:
    alone = len(report.hosts) == 1 and not report.errors
    for name, meaning in _RATES.items():
        title, rate = name.replace("_", " "), getattr(report.slowest, name)
        if rate is None:
            yield title, "not measured", "there is one host" * (name == "network" and alone)
            continue
        slowest = next(host for host in report.hosts if getattr(host.rates, name) == rate)
        where = f"; slowest on node {slowest.node}" if len(report.hosts) > 1 else ""
        yield title, f"{size_text(round(rate))}/s", meaning + where
    yield "pinned exit", *_pinned_exit_cells(report.hosts)
    if (found := report.all_reduce) is None:
        yield "all-reduce", "not measured", ""
        return
    where = f"on {found.hosts} hosts" if found.hosts > 1 else "within one host"
    meaning = f"bus bandwidth of {found.ranks} ranks {where}, with {size_text(found.nbytes)}"
    yield "all-reduce", f"{size_text(round(found.bus_bytes_per_s))}/s", meaning


def _pinned_exit_cells(hosts: Sequence[Host]) -> tuple[str, str]:
    rates = [(host.pinned_exit.bytes_per_s, host.node) for host in hosts if host.pinned_exit]
    if not rates:
        return "not measured", "" if any(host.gpus for host in hosts) else "only GPUs pin memory"
    rate, node = min(rates)
    meaning = (
        f"100 GB of snapshot slots delay a restart and the launcher's exit by {100e9 / rate:.0f} s,"
        " but not a stop's save"
    )
    where = f"; slowest on node {node}" if len(hosts) > 1 else ""
    return f"{size_text(round(rate))}/s", meaning + where


def _link_rows(hosts: Sequence[Host]) -> Iterator[tuple[str, ...]]:
    yield "snapshot traffic", "rate", "interfaces", "lanes", "rebuild of 100 GB"
    for host in hosts:
        link, rate = host.link, host.rates.network
        if not (link and rate):
            yield f"to node {host.node}", "failed", "", "", ""
            continue
        yield (
            f"to node {host.node} from {link.peer}",
            f"{size_text(round(rate))}/s",
            ",".join(link.interfaces),
            str(link.lanes),
            age_text(link.rebuild_100gb_s),
        )


def _verdict(report: Report) -> str:
    states = Counter(check.state for check in report.checks)
    counts = ", ".join(f"{count} {state}" for state, count in states.items())
    line = f"{'PASSED' if report.passed else 'FAILED'} in {report.seconds:.0f} s"
    line += f": {counts}" if counts else ""
    return line + (f"\nThis host's logs are in {report.logs}" if report.logs else "")
