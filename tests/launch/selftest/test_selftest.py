"""The checks of ``ftrain selftest`` fail for each thing that they must notice."""

import json
import os
import signal
import subprocess
import sys
from contextlib import contextmanager
from dataclasses import replace

import pytest
from launching import wait_for
from msgspec import structs
from s3_server import free_port

from ftrain.comms.errors import UsageError
from ftrain.comms.protocol.messages import RankFailure, RestorePlan, VersionId
from ftrain.configs.parser.resolve import resolve
from ftrain.configs.schema import FtrainConfig, LaunchConfig
from ftrain.launch.cli import commands
from ftrain.launch.cli.selftest import report_text
from ftrain.launch.common.run_files.events import IncidentEvent
from ftrain.launch.selftest import checks, network, run
from ftrain.launch.selftest.hosts import Hosts
from ftrain.launch.selftest.phases import Phase, run_phase
from ftrain.launch.selftest.results import (
    REFERENCE,
    AllReduce,
    Host,
    Link,
    PinnedExit,
    Rates,
    Report,
    StateDigest,
)
from ftrain.launch.selftest.scenarios import plan_scenarios, unequal_hosts, with_ranks
from ftrain.snapshot.network import Interfaces

SECRET = "a-secret-of-this-test"
# Only where it matters, because this variable needs warm start images of its own.
NO_GPU = {"CUDA_VISIBLE_DEVICES": ""} if os.path.exists("/dev/nvidiactl") else {}


@contextmanager
def started(folder, *arguments, **variables):
    process = subprocess.Popen(
        [sys.executable, "-m", "ftrain.launch.cli", "selftest", *arguments],
        cwd=folder,
        env={**os.environ, **NO_GPU, **variables},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    with process:
        try:
            yield process
        finally:
            process.kill()


def endpoint():
    return f"--rdzv-endpoint=127.0.0.1:{free_port()}"


def files(folder):
    return {path: path.is_file() and path.read_bytes() for path in folder.rglob("*")}


# ---- the network


@pytest.fixture
def measure(monkeypatch):
    """A ring of one host, whose interfaces are all loopback; those named "down" don't listen."""

    def interfaces(setting, bind):
        found = Interfaces("", bind)
        for name in setting.split():
            one = Interfaces("lo", "not loopback")
            found.hosts += one.hosts
            if name == "down":
                one.listeners.pop().close()
                one.addresses = [f"127.0.0.1:{free_port()}"]
            found.addresses += one.addresses
            found.listeners += one.listeners
        return found

    def measure(setting, host="127.0.0.1"):
        hosts = Hosts()
        hosts.secret, hosts.host = SECRET.encode().hex(), host
        return network.measure_network(Host(node=0, name="h", versions={}), hosts, setting)

    monkeypatch.setattr(network, "Interfaces", interfaces)
    monkeypatch.setattr(network, "_MEASURE_S", 0.05)
    return measure


@pytest.mark.parametrize(
    ("setting", "used"), [("", "lo"), ("a b c", "a b c"), ("a down", "a"), ("down", "lo")]
)
def test_the_interfaces_that_carried_traffic_are_reported(measure, setting, used):
    host = measure(setting)
    assert host.rates.network > 0
    assert host.link.interfaces == tuple(used.split())
    assert ["can't reach node 0" in text for text in host.warnings] == [True] * ("down" in setting)


def test_an_unreachable_host_gives_a_warning_and_no_rate(measure):
    host = measure("", host="127.0.0.2")
    assert (host.rates.network, host.link) == (None, None)
    assert "snapshot traffic from node 0 failed" in host.warnings[0]


def test_a_rebuild_of_minutes_names_the_setting_once():
    def host(node, rate):
        link = rate and Link(
            peer=node + 1, interfaces=("eth0",), lanes=2, rebuild_100gb_s=1e11 / rate
        )
        return Host(node=node, name="h", versions={}, rates=Rates(network=rate), link=link)

    assert not network.slow_network_warnings([host(0, 1e9), host(1, None)])
    (text,) = network.slow_network_warnings([host(0, 5e8), host(1, 1e8), host(2, None)])
    for words in ("16.7 min", "node 2 to node 1", "100 MB/s on eth0", "snapshot.interfaces"):
        assert words in text


def test_one_host_claims_no_rate_between_hosts():
    host = Host(node=0, name="h", versions={}, rates=Rates(copy=1e9))
    all_reduce = AllReduce(bus_bytes_per_s=1e9, nbytes=1 << 20, ranks=2, hosts=1)
    text = report_text(Report(hosts=(host,), slowest=host.rates, all_reduce=all_reduce))
    assert "not measured  there is one host" in text
    assert "2 ranks within one host" in text
    assert "rebuild" not in text
    assert "not measured  only GPUs pin memory" in text


def test_the_slowest_exit_with_pinned_memory_is_explained():
    def host(node, rate):
        pinned_exit = PinnedExit(bytes_per_s=rate, nbytes=1 << 30)
        return Host(node=node, name="h", versions={}, rates=Rates(copy=1), pinned_exit=pinned_exit)

    text = report_text(Report(hosts=(host(0, 10e9), host(1, 4e9)), slowest=Rates(copy=1)))
    assert (
        "a restart and the launcher's exit by 25 s, but not a stop's save; slowest on node 1"
        in text
    )


# ---- failures


def python_phase(folder, source, timeout_s=60):
    log = folder / "phase.log"
    command = [sys.executable, "-c", source]
    return Phase(title="it", command=command, environment=os.environ, log=log, timeout_s=timeout_s)


def test_a_phase_reports_the_output_of_a_failed_command(tmp_path):
    code, errors = run_phase(python_phase(tmp_path, "exit('no luck')"), Hosts(), print)
    assert (code, errors) == (1, ("on node 0, it ended with exit code 1:\n  no luck",))


def test_a_phase_ends_a_command_that_takes_too_long(tmp_path):
    phase = python_phase(tmp_path, "import time; time.sleep(600)", timeout_s=0.1)
    assert run_phase(phase, Hosts(), print) == (None, ("on node 0, it did not end within 0.1 s",))


@pytest.mark.slow
def test_ctrl_c_on_one_host_ends_both(tmp_path):
    options = ("--nnodes=2", endpoint())
    with (
        started(tmp_path, *options, "--node-rank=0", FTRAIN_SECRET=SECRET) as first,
        started(tmp_path, *options, "--node-rank=1", FTRAIN_SECRET=SECRET) as second,
    ):
        wait_for(lambda: list(tmp_path.glob("*/*/node-1/probe.log")))
        second.send_signal(signal.SIGINT)
        (text, _), (_, progress) = first.communicate(), second.communicate()
    assert (first.returncode, second.returncode) == (1, 130)
    assert "node 1 left the self-test" in text
    assert os.path.isdir(progress.rpartition("logs are in ")[2].strip())


@pytest.mark.slow
def test_a_missing_host_is_named(tmp_path):
    options = ("--nnodes=2", "--node-rank=0", endpoint(), "launch.join_timeout_s=0.2", "--json")
    with started(tmp_path, *options) as process:
        report = json.loads(process.communicate()[0])
    assert process.returncode == 1
    assert "node 1 did not join within 0.2 s" in report["errors"][0]
    assert report["hosts"][0]["versions"]["torch"]
    assert not files(tmp_path)


# ---- the verdict, from logs that are changed in one place


TWO_NODES = FtrainConfig(launch=LaunchConfig(local_nodes=2))


def sound_evidence():
    def plan(level, step):
        return RestorePlan(level, VersionId(1, step))

    def incident(epoch, **what):
        return IncidentEvent(epoch=epoch, new_epoch=epoch + 1, cause="something", **what)

    starts = {1: 0, 2: 10, 3: 25, 4: 35, 5: 44}
    digests = [
        StateDigest(rank=rank, step=10 * n, digest=f"{rank}/{n}", generation=g, resumed_at=at)
        for rank in (0, 1)
        for n, start in starts.items()
        for g, at in ((REFERENCE, 0), (n, start))
    ]
    levels = {2: "durable", 3: "memory", 4: "memory", 5: "parity"}
    return checks.Evidence(
        digests=tuple(digests),
        faults=(("sigkill", 2), ("sigstop", 3), ("node", 4)),
        incidents=(
            incident(2, failures=(RankFailure(1, "signal", "SIGKILL", 0),)),
            incident(3, failures=(RankFailure(0, "stopped", "stopped", 0),)),
            incident(4, nodes=((1, "was lost"),)),
        ),
        restores=((1, RestorePlan("fresh")), *((g, plan(v, starts[g])) for g, v in levels.items())),
    )


def with_digest(evidence, **changes):
    """Changes what rank 1 recorded after the kill."""
    digests = (
        structs.replace(one, **changes) if (one.rank, one.generation) == (1, 3) else one
        for one in evidence.digests
    )
    return structs.replace(evidence, digests=tuple(digests))


def with_level(evidence, generation, level):
    restores = dict(evidence.restores)
    restores[generation] = replace(restores[generation], level=level)
    return structs.replace(evidence, restores=tuple(restores.items()))


def with_other_cause(evidence):
    other = structs.replace(evidence.incidents[0], failures=(RankFailure(0, "oom", "", 0),))
    return structs.replace(evidence, incidents=(other, *evidence.incidents[1:]))


@pytest.fixture
def selftest(tmp_path, monkeypatch, capsys):
    """Runs the command in this process on given evidence; the launches end as they are told."""

    def selftest(evidence, *options, errors=()):
        def as_told(phase, hosts, say):
            if not phase.title.startswith("launch"):
                return 0, ()
            (phase.log.parent / "run").mkdir(exist_ok=True)
            (phase.log.parent / "run/job.json").write_text(phase.environment["FTRAIN_SECRET"])
            return int(bool(errors)), errors

        monkeypatch.setattr(run, "run_phase", as_told)
        monkeypatch.setattr(checks, "read_evidence", lambda *_: evidence)
        code = commands.main(["selftest", "--json", "--local-nodes=2", *options])
        return code, json.loads(capsys.readouterr().out)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FTRAIN_SECRET", SECRET)
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    return selftest


def test_sound_evidence_passes(selftest, tmp_path):
    code, report = selftest(sound_evidence())
    assert (code, report["passed"], report["logs"], report["warnings"]) == (0, True, "", [])
    assert report["slowest"]["network"] is None  # local nodes are one host
    assert not files(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "name", "words"),
    [
        (
            lambda e: with_digest(e, digest="x"),
            "killed rank",
            "differs from plain PyTorch's on rank 1",
        ),
        (
            lambda e: with_digest(e, generation=2),
            "killed rank",
            "rank 1 did not train from step 25",
        ),
        (
            lambda e: with_digest(e, resumed_at=0),
            "killed rank",
            "rank 1 did not train from step 25",
        ),
        (lambda e: structs.replace(e, faults=e.faults[1:]), "killed rank", "never injected"),
        (lambda e: structs.replace(e, incidents=e.incidents[:2]), "lost node", "did not recover"),
        (
            lambda e: with_level(e, 5, "durable"),
            "lost node",
            "from the checkpoint, not from parity",
        ),
        (lambda e: with_level(e, 2, "fresh"), "resume", "from the beginning, not from the check"),
        (with_other_cause, "killed rank", "another reason"),
        (lambda e: structs.replace(e, digests=e.digests[1:]), "no fault", "PyTorch did not reach"),
    ],
)
def test_one_flaw_fails_its_check(selftest, change, name, words):
    code, report = selftest(change(sound_evidence()))
    (failed,) = (check for check in report["checks"] if check["state"] == "failed")
    assert (code, report["passed"], failed["name"]) == (1, False, name)
    assert words in failed["detail"]


def test_a_failed_launch_fails_and_keeps_logs_without_the_secret(selftest, tmp_path):
    code, report = selftest(sound_evidence(), errors=("launch 1 ended with exit code 1",))
    assert (code, report["errors"]) == (1, ["launch 1 ended with exit code 1"])
    assert {check["state"] for check in report["checks"][1:]} == {"skipped"}
    assert os.path.isdir(report["logs"])
    kept = json.dumps(report) + str(files(tmp_path))
    assert SECRET not in kept
    assert SECRET.encode().hex() not in kept


# ---- options


@pytest.mark.parametrize(
    ("overrides", "wanted"),
    [
        ("", "durable memory memory -"),
        ("launch.nnodes=2", "durable memory memory parity"),
        ("launch.nnodes=2 checkpoint=off", "- memory memory parity"),
        ("launch.nnodes=2 snapshot=off", "durable durable durable durable"),
        ("launch.nnodes=2 snapshot.parity=0 detection.enabled=false", "durable memory - durable"),
    ],
)
def test_the_configuration_decides_what_is_expected_or_skipped(overrides, wanted):
    scenarios = plan_scenarios(resolve(overrides.split()), "nccl")[1:]
    assert ["-" if one.skipped else one.source for one in scenarios] == wanted.split()
    assert not any(one.fault for one in scenarios if one.skipped)


def test_ranks_follow_the_gpus_of_all_hosts():
    def hosts(*counts):
        return [Host(node=n, name="h", versions={}, gpus=("G",) * c) for n, c in enumerate(counts)]

    def ranks(overrides, *gpus):
        config = resolve(overrides.split())
        launch = with_ranks(config, "nproc_per_node" in overrides, hosts(*gpus)).launch
        return launch.nproc_per_node, launch.share_gpu

    assert ranks("", 8, 8) == (8, False)
    assert ranks("", 0) == ranks("launch.share_gpu=true", 0) == (2, False)
    assert ranks("launch.local_nodes=2", 8) == (4, False)
    assert ranks("", 1) == ranks("launch.share_gpu=true", 8) == (2, True)
    assert ranks("launch.local_nodes=2", 1) == (1, True)
    assert ranks("launch.nnodes=2", 1, 1) == ranks("launch.nproc_per_node=1", 1) == (1, False)
    for gpus in (1, 7):  # the host has lost the others
        with pytest.raises(UsageError, match=r"8 ranks on a host need as many GPUs.*--share-gpu"):
            ranks("launch.nproc_per_node=8", gpus)
    assert "7 GPUs on node 1" in unequal_hosts(hosts(8, 7), given=False)
    assert "0 GPUs on node 0" in unequal_hosts(hosts(0, 8), given=True)
    assert not unequal_hosts(hosts(8, 7), given=True)


@pytest.mark.parametrize(
    "options",
    [
        "train.py",
        "faults=kill_rank faults.at_step=3",
        "--replica-groups=2",
        "--nnodes=2",
        "snapshot.interfaces=missing0",
    ],
)
def test_wrong_options_exit_with_2(options, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    monkeypatch.setattr(run, "run_phase", lambda *_: pytest.fail("something was started"))
    assert commands.main(["selftest", *options.split()]) == 2
    assert capsys.readouterr().err.startswith("ftrain: ")
    assert not files(tmp_path)
