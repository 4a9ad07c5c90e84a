"""``ftrain check-site``: its command line, its output and its estimates."""

from __future__ import annotations

import os
import re
import signal
import socket
import ssl
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from s3_server import free_port

from ftrain.comms.fleet.protocol.messages import Direction, SiteReport
from ftrain.comms.fleet.ring.rendezvous import RingSettings
from ftrain.configs.schema import DilocoConfig
from ftrain.launch.cli import site_estimates
from ftrain.launch.cli.check_site import diloco_modes, estimates_text, parameter_count
from ftrain.launch.cli.commands import main
from ftrain.launch.cli.site_estimates import Estimates
from ftrain.launch.supervisor.options import parse_launch
from ftrain.runtime.extensions.replicas.diloco import transfer

SECRET = "0123456789abcdef" * 4
MIB = 1 << 20
WITHOUT_TORCH = (
    "import sys; sys.modules['torch'] = None; from ftrain.launch.cli.commands import main;"
    " sys.exit(main())"
)


@pytest.fixture(autouse=True)
def secret(monkeypatch):
    monkeypatch.setenv("FTRAIN_SECRET", SECRET)


@pytest.fixture
def closed_port():
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        yield sock.getsockname()[1]


@contextmanager
def first_site(*tokens):
    """The command without --join, and the address that it prints.  It can't import torch."""
    command = [sys.executable, "-c", WITHOUT_TORCH, "check-site", *tokens]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=os.environ) as process:
        try:
            yield process, re.search(r"--join (\S+)", process.stdout.readline())[1]
        finally:
            process.kill()


@pytest.mark.slow
def test_two_sites_check_each_other(capsys, monkeypatch, closed_port):
    def check(*tokens):
        code = main(["check-site", *tokens])
        return code, "".join(capsys.readouterr())

    port = free_port()
    with first_site("--replica-groups", "1", f"fleet.port={port}") as (first, address):
        join = "--join", address, f"fleet.port={free_port()}"
        code, shown = check(*join, "--parameters", "350M", "--sites=3", "train.py", "--lr", "1")
        assert code == 0, shown
        assert re.search(rf"this site -> first site +ok, [\d.]+ Mbit/s \(to {address}\)", shown)
        assert re.search(r"first site -> this site +ok, [\d.]+ Mbit/s", shown)
        assert "round trip" in shown
        assert "for 350,000,000 trained parameters on 3 sites" in shown
        assert shown.endswith("\npassed\n")
        assert " passed: round trip" in first.stdout.readline()

        code, shown = check(*join, f"fleet.host=127.0.0.1:{closed_port}", "--parameters=1B")
        problem = f"can't reach the joining site at 127.0.0.1:{closed_port}"
        assert (code, problem in shown, "estimates" in shown) == (1, True, False), shown
        assert re.search("this site -> first site +ok .*\n.*this site +FAILED", shown)
        assert problem in first.stdout.readline()

        code, shown = check(*join, "fleet.encrypt=false")
        assert (code, "the same fleet.encrypt" in shown) == (1, True), shown
        code, shown = check(f"fleet.port={port}")
        assert (code, f"can't listen on {address}" in shown) == (2, True), shown
        monkeypatch.setenv("FTRAIN_SECRET", SECRET[::-1])
        code, shown = check(*join)
        assert (code, "the same FTRAIN_SECRET" in shown) == (1, True), shown
        first.send_signal(signal.SIGINT)
        assert first.wait(30) == 0


@pytest.mark.slow
def test_the_host_whose_settings_forbid_tls_1_3_is_blamed(tmp_path, capsys):
    policy = tmp_path / "openssl.cnf"
    policy.write_text(
        "openssl_conf = init\n[init]\nssl_conf = ssl\n[ssl]\nsystem_default = old\n"
        "[old]\nMaxProtocol = TLSv1.2\n"
    )
    command = [sys.executable, "-c", WITHOUT_TORCH, "check-site"]
    environment = {**os.environ, "OPENSSL_CONF": str(policy)}
    own = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)
    assert own.returncode == 2
    assert "this host's OpenSSL settings forbid TLS 1.3" in own.stderr

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        pool.submit(lambda: context.wrap_socket(listener.accept()[0], server_side=True))
        assert main(["check-site", "--join", f"127.0.0.1:{listener.getsockname()[1]}"]) == 1
    assert "the other end refuses TLS 1.3" in capsys.readouterr().out


def test_a_first_site_that_is_not_there_fails_the_check(capsys, monkeypatch, closed_port):
    monkeypatch.setenv("FTRAIN_SECRET", SECRET[:16])
    assert main(["check-site", "--join", f"127.0.0.1:{closed_port}", "fleet.host=192.0.2.7"]) == 1
    shown, warned = capsys.readouterr()
    assert f"can't reach the first site: 127.0.0.1:{closed_port}: can't connect" in shown
    assert "FTRAIN_SECRET is short, and 192.0.2.7 is a public address" in warned


@pytest.mark.parametrize(
    ("tokens", "message"),
    [
        ("--parameters many", "'many' is no model size"),
        ("--parameters 0", "'0' is no model size"),
        ("--parameters 1e99", "'1e99' is no model size"),
        ("--parameters", "expected one argument"),
        ("--parameters 1B", "give it to the site with --join"),
        ("--sites 1", "'1' is no number of sites"),
        ("--join nowhere", "write host:port"),
        ("--join no..name:1", "'no..name' is not a host name"),
        ("fleet.bind=0.0.0.0", "needs fleet.host"),
        ("fleet.congestion=none", "congestion control 'none' can't be used"),
        ("--cfg job", "--cfg belongs to ftrain launch"),
    ],
)
def test_a_wrong_command_line_is_explained(tokens, message, capsys):
    assert main(["check-site", *tokens.split()]) == 2
    assert message in capsys.readouterr().err


def test_a_missing_secret_is_explained(capsys, monkeypatch):
    monkeypatch.delenv("FTRAIN_SECRET")
    assert main(["check-site"]) == 2
    assert "set FTRAIN_SECRET to the same value on both sites" in capsys.readouterr().err


def test_a_port_of_another_program_is_explained(capsys, closed_port):
    join = "--join", f"127.0.0.1:{closed_port}"
    assert main(["check-site", *join, f"fleet.port={closed_port}"]) == 2
    assert f"can't listen on 127.0.0.1:{closed_port}" in capsys.readouterr().err


@pytest.mark.parametrize("text", ["1.3B", "1.3b", "1300M", "1.3e9", "1300000000", "0.0013T"])
def test_a_models_size_has_several_spellings(text):
    assert parameter_count(text) == 1_300_000_000


# ---------------------------------------------------------------- estimates


def link(bytes_per_s, round_trip_s, inbound_bytes_per_s=None):
    inbound = Direction("b", bytes_per_s=inbound_bytes_per_s or bytes_per_s)
    outbound = Direction("a", bytes_per_s=bytes_per_s)
    return SiteReport(outbound, inbound, False, round_trip_s, inbound.bytes_per_s)


def test_the_estimates_use_the_sizes_of_the_real_code():
    assert RingSettings().chunk_bytes == site_estimates.RING_CHUNK_BYTES
    assert RingSettings().starts == site_estimates.RING_STARTS
    assert site_estimates.PIECE_ELEMENTS == transfer._PIECE


def test_on_a_short_link_the_bytes_count():
    report = link(1e7, 0.0, inbound_bytes_per_s=2e7)
    two, four = (Estimates(report, 10**9, sites) for sites in (2, 4))
    assert two.round_s(DilocoConfig()) == two.sync_step_s() == pytest.approx(400)
    assert four.round_s(DilocoConfig()) == pytest.approx(600)
    assert two.round_s(DilocoConfig(bits=4, fragments=3)) == pytest.approx(50)
    assert four.round_s(DilocoConfig(bits=4, error_feedback=True)) == pytest.approx(150)
    assert two.join_s(DilocoConfig()) == pytest.approx(400)  # twice the bytes, but only inbound


def test_on_a_wide_link_the_round_trips_count():
    report, parameters = link(1e15, 0.1), 300 * MIB // 2
    one, four = (Estimates(report, parameters, ranks=ranks) for ranks in (1, 4))
    # Each of two sites starts 300 chunks, three at a time, whatever they are packed to.
    assert one.round_s(DilocoConfig()) == pytest.approx(10, rel=0.02)
    assert one.round_s(DilocoConfig(bits=4)) == pytest.approx(10, rel=0.02)
    assert four.round_s(DilocoConfig()) == pytest.approx(2.5, rel=0.07)
    assert one.join_s(DilocoConfig()) > 37 * 10 * 0.1  # pieces, with ten round trips for each


def test_each_mode_gets_the_users_keys():
    modes = diloco_modes(parse_launch(["diloco=streaming", "diloco.fragments=2", "diloco.bits=8"]))
    assert modes["default"] == DilocoConfig(fragments=2, bits=8)
    assert (modes["streaming"].fragments, modes["streaming"].overlap_steps) == (2, 5)
    text = estimates_text(Estimates(link(1e7, 0.0), 10**8), modes)
    assert re.search(r"diloco=default +1.3 min +10 s +per 30 steps; training waits", text)
    assert re.search(r"diloco=streaming .* overlaps 10 of them", text)
    assert re.search(r"diloco=async .* not possible with your diloco keys", text)
    assert re.search(r"sync +- +40 s +in every step", text)
