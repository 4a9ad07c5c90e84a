"""``ftrain check-site``: tests the network between two sites, with the settings of a launch."""

from __future__ import annotations

import argparse
import asyncio
import re
import signal
import socket
import sys
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace

from ftrain.comms.environment import SECRET_VARIABLE, secret_from_environment
from ftrain.comms.errors import (
    AuthenticationError,
    ConfigError,
    PeerLostError,
    RemoteProtocolError,
    UsageError,
)
from ftrain.comms.fleet.access import Access
from ftrain.comms.fleet.protocol.messages import Direction, SiteReport
from ftrain.comms.fleet.site_check import (
    SiteChecks,
    check_site,
    checker_identity,
    rate_text,
)
from ftrain.comms.protocol.handshake import SITE_CHECK
from ftrain.comms.transport.addresses import (
    format_address,
    listen_tcp,
    parse_address,
    set_congestion,
)
from ftrain.comms.transport.channel import Channel, Identity, serve
from ftrain.comms.transport.shared_port import listen_as_coordinator
from ftrain.configs.parser.keys import groups
from ftrain.configs.parser.resolve import resolve
from ftrain.configs.schema import DilocoConfig, FleetConfig, FtrainConfig
from ftrain.launch.cli.site_estimates import Estimates
from ftrain.launch.reporting.schedule import duration_text
from ftrain.launch.supervisor.fleet_network import network_warnings, require_tls, shared_port
from ftrain.launch.supervisor.options import LaunchRequest, Parser, parse_launch
from ftrain.launch.supervisor.start import with_joining_address

_OWN = ("--parameters", "--sites")
_COUNT = re.compile(r"(\d+\.?\d*(?:e\+?\d{1,2})?)([kmbt]?)", re.IGNORECASE)
_SUFFIXES = {"": 1, "k": 1e3, "m": 1e6, "b": 1e9, "t": 1e12}
_PARAMETERS_MAX = 1e15


def check_site_command(tokens: Sequence[str]) -> int:
    """The command line; returns 0 if the site passed, else 1."""
    own, launch_tokens = _split(tokens)
    found = _parser().parse_args(own)
    request = parse_launch(launch_tokens)
    if request.print_config:
        raise UsageError("--cfg belongs to ftrain launch: leave it out")
    config = _resolve(request, request.overrides)
    fleet = config.fleet
    secret = secret_from_environment()
    if secret is None:
        raise UsageError(
            f"a site check needs a secret: set {SECRET_VARIABLE} to the same value on both sites,"
            " for example from `openssl rand -hex 32`"
        )
    if fleet.congestion:
        with socket.socket() as sock:
            set_congestion(sock, fleet.congestion)
    if found.parameters and not fleet.coordinator:
        raise UsageError("--parameters needs a link to measure: give it to the site with --join")
    fleet = with_joining_address(fleet) if fleet.coordinator else replace(fleet, groups=1)
    require_tls(fleet)
    for warning in network_warnings(fleet, secret):
        print(f"ftrain: {warning}", file=sys.stderr)
    with shared_port(fleet) as open_port:
        open_port()
        if not fleet.coordinator:
            asyncio.run(_answer_checks(fleet, bytes.fromhex(secret)))
            return 0
        report = _check(fleet, _ranks(config), bytes.fromhex(secret))
    if report is None or report.problems:
        print("failed")
        return 1
    if found.parameters:
        estimates = Estimates(report, found.parameters, found.sites, _ranks(config))
        print(f"\n{estimates_text(estimates, diloco_modes(request))}\n")
    print("passed")
    return 0


def _parser() -> Parser:
    parser = Parser(
        prog="ftrain check-site",
        usage="ftrain check-site [--join HOST:PORT] [--parameters N] [--sites N] [launch options]"
        " [key=value ...]",
        description="Test that two sites reach each other with the settings of their launches, and"
        " measure the link. With --join it checks this site against a running fleet, or against"
        " this command on the first site. Without --join it answers such checks until Ctrl-C.",
        epilog="example: ftrain check-site --join first.example.org:29500 fleet.bind=0.0.0.0"
        " fleet.port=29500 fleet.host=second.example.org --parameters 1.3B."
        " Exit codes: 0 passed, 1 failed, 2 wrong command line.",
    )
    parser.add_argument(
        "--parameters",
        type=parameter_count,
        metavar="N",
        help="estimate joins and exchanges for so many trained parameters, such as 350M or 1.3B",
    )
    parser.add_argument(
        "--sites",
        type=_site_count,
        default=2,
        metavar="N",
        help="the number of sites in those estimates (default: 2)",
    )
    return parser


def _split(tokens: Sequence[str]) -> tuple[list[str], list[str]]:
    """This command's own options, and those of a launch."""
    own: list[str] = []
    others: list[str] = []
    for before, token in zip(("", *tokens), tokens, strict=False):
        is_own = before in _OWN or token.partition("=")[0] in (*_OWN, "-h", "--help")
        (own if is_own else others).append(token)
    return own, others


def parameter_count(text: str) -> int:
    """The number in ``350M``, ``1.3B`` or ``1.3e9``."""
    found = _COUNT.fullmatch(text)
    count = float(found[1]) * _SUFFIXES[found[2].lower()] if found else 0.0
    if not 1 <= count <= _PARAMETERS_MAX:
        raise argparse.ArgumentTypeError(f"'{text}' is no model size: write 350M, 1.3B or 1.3e9")
    return round(count)


def _site_count(text: str) -> int:
    if not (text.isdecimal() and 2 <= int(text) <= 10_000):
        raise argparse.ArgumentTypeError(f"'{text}' is no number of sites from 2 to 10000")
    return int(text)


def _resolve(request: LaunchRequest, overrides: Sequence[str]) -> FtrainConfig:
    """The launch's configuration.  A check becomes no member, so it needs no group number."""
    return resolve(("fleet.group=0", *overrides), request.user_config)


def _ranks(config: FtrainConfig) -> int:
    """The ranks of this host that have links to other sites."""
    return 1 if config.diloco.mixed else config.launch.nproc_per_node


def _access(fleet: FleetConfig, identity: Identity, secret: bytes) -> Access:
    return Access(identity, secret, fleet.bind, fleet.host, fleet.port, fleet.encrypt)


async def _answer_checks(fleet: FleetConfig, secret: bytes) -> None:
    """Stand in for the first site's launch, until a stop signal."""
    access = _access(fleet, Identity(SITE_CHECK, "fleet", -1, 0), secret)
    stopped = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, stopped.set)
    if fleet.port:
        listener = listen_as_coordinator(fleet.bind, fleet.port)
    else:
        listener = listen_tcp(format_address(fleet.bind, 0))
    address = access.address(fleet.port or listener.getsockname()[1])
    sites = SiteChecks(access, lambda notice: print(notice.text, flush=True), fleet.congestion)

    async def answer(channel: Channel) -> None:
        if channel.peer.role == SITE_CHECK:
            await sites.answer(channel)

    with closing(sites):
        server = await serve(listener, access.identity, secret, answer, encrypt=fleet.encrypt)
        print(f"waiting until Ctrl-C for: ftrain check-site --join {address} ...", flush=True)
        await stopped.wait()
        server.close()
        await server.wait_closed()


def _check(fleet: FleetConfig, ranks: int, secret: bytes) -> SiteReport | None:
    """Check this site and print the result; None if the first site has not answered."""
    parse_address(fleet.coordinator)  # raises for anything but host:port
    access = _access(fleet, checker_identity(), secret)
    print(f"checking this site against {fleet.coordinator}", flush=True)
    try:
        report = asyncio.run(
            check_site(access, fleet.coordinator, ranks, fleet.connections, fleet.congestion)
        )
    except (AuthenticationError, PeerLostError, RemoteProtocolError) as error:
        print(error)
        return None
    print(report_text(report, ranks * fleet.connections))
    return report


def report_text(report: SiteReport, connections: int) -> str:
    """Both directions, and the round trip or else the problems."""

    def line(title: str, direction: Direction) -> str:
        result = "FAILED" if direction.problem else "ok"
        if direction.bytes_per_s:
            result += f", {rate_text(direction.bytes_per_s)}"
            result += f" on {connections} connections" if connections > 1 else ""
        return f"  {title:<26}{result} (to {direction.address})"

    lines = [
        line("this site -> first site", report.outbound),
        line("first site -> this site", report.inbound),
    ]
    if report.round_trip_s:
        lines.append(f"  {'round trip':<26}{report.round_trip_s * 1e3:.1f} ms")
    if report.same_host:
        lines.append("both ends are on one host, so this says nothing about a firewall")
    return "\n".join([*lines, *report.problems])


def diloco_modes(request: LaunchRequest) -> dict[str, DilocoConfig | None]:
    """Each mode with the user's ``diloco`` keys; None where they don't go together."""
    others = [one for one in request.overrides if not one.startswith("diloco=")]
    modes: dict[str, DilocoConfig | None] = {}
    for mode in sorted(groups()["diloco"], key=lambda mode: mode != "default"):
        try:
            modes[mode] = _resolve(request, (f"diloco={mode}", *others)).diloco
        except ConfigError:
            modes[mode] = None
    return modes


def estimates_text(estimates: Estimates, modes: dict[str, DilocoConfig | None]) -> str:
    """A table with a row for each mode of DiLoCo, and one for synchronous groups."""
    rows = [("mode", "join", "exchange", "")]
    for name, diloco in modes.items():
        if diloco is None:
            rows.append((f"diloco={name}", "-", "-", "not possible with your diloco keys"))
            continue
        times = estimates.join_s(diloco), estimates.round_s(diloco)
        join, exchange = map(duration_text, times)
        rows.append((f"diloco={name}", join, exchange, _overlap_text(diloco)))
    rows.append(("sync", "-", duration_text(estimates.sync_step_s()), "in every step"))
    title = f"estimates for {estimates.parameters:,} trained parameters on {estimates.sites} sites:"
    lines = (f"  {mode:<18}{join:>9}{one:>10}  {note}".rstrip() for mode, join, one, note in rows)
    return "\n".join([title, *lines])


def _overlap_text(diloco: DilocoConfig) -> str:
    steps = diloco.inner_steps
    hidden = steps if diloco.eager else diloco.fragments * diloco.overlap_steps
    meanwhile = f"overlaps {hidden} of them" if hidden else "training waits"
    return f"per {steps} steps; {meanwhile}"
