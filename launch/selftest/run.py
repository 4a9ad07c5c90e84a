"""The course of a self-test: meet the other hosts, probe, launch twice, judge and clean up."""

from __future__ import annotations

import os
import platform
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from importlib import metadata
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec import structs

import ftrain
from ftrain.comms.environment import (
    ETCD_PASSWORD_VARIABLE,
    RACK_VARIABLE,
    SECRET_VARIABLE,
    etcd_password_from_environment,
    inherited_environment,
    rack_from_environment,
    secret_from_environment,
)
from ftrain.comms.errors import FtrainError, PeerLostError, UsageError
from ftrain.comms.files import strict_path
from ftrain.comms.host.process import python_command
from ftrain.configs.parser.resolve import to_overrides
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.selftest import checks
from ftrain.launch.selftest.bucket import check_bucket, combine_checks
from ftrain.launch.selftest.directories import Directories
from ftrain.launch.selftest.hosts import Hosts
from ftrain.launch.selftest.network import measure_network, slow_network_warnings
from ftrain.launch.selftest.phases import Phase, run_phase
from ftrain.launch.selftest.results import REFERENCE, AllReduce, Check, Host, Rates, Report
from ftrain.launch.selftest.scenarios import (
    STEPS,
    Scenario,
    launch_config,
    node_count,
    plan_scenarios,
    unequal_hosts,
    with_ranks,
    world_size,
)
from ftrain.launch.supervisor.options import LaunchRequest
from ftrain.launch.supervisor.rendezvous import StoppedWaiting

_JOB = str(Path(__file__).with_name("job.py"))
_PROBE = "ftrain.launch.selftest.probe"
_PROBE_S = 180.0
_LAUNCH_S = 300.0  # besides the time in which a hang may go unnoticed


class _Verdict(NamedTuple):
    checks: tuple[Check, ...]
    warnings: tuple[str, ...]
    all_reduce: AllReduce | None


class Selftest:
    """One host's part in a self-test; ``config`` is resolved from the command line ``request``.

    ``ranks_given``: the user chose ``launch.nproc_per_node``.  ``say`` receives lines of progress.
    """

    def __init__(
        self,
        request: LaunchRequest,
        config: FtrainConfig,
        ranks_given: bool,
        say: Callable[[str], None],
    ) -> None:
        self._request, self._config, self._ranks_given = request, config, ranks_given
        self._say = say
        self._spread = config.launch.nnodes > 1 and not config.launch.local_nodes
        self._hosts = Hosts()
        self._hosts.secret = secret_from_environment()
        self._directories = Directories(config)
        self._report = Report()  # as far as it is known
        self._announced = ""

    def run(self) -> Report:
        """Run the self-test; raises :class:`FtrainError` for wrong options, KeyboardInterrupt."""
        began_s, keep_logs, stopped = time.monotonic(), False, False
        try:
            self._test()
            keep_logs = not self._report.passed
        except FtrainError as error:
            if isinstance(error, StoppedWaiting):
                raise KeyboardInterrupt from None
            self._hosts.close(str(error))
            if error.exit_code == UsageError.exit_code:
                raise
            self._update(passed=False, errors=(*self._report.errors, str(error)))
            keep_logs = True
        except BaseException:  # Ctrl-C, perhaps because something takes too long
            self._hosts.close()
            keep_logs = stopped = True
            raise
        finally:
            logs = self._clean_up(keep_logs)
            if stopped and logs:
                self._say(f"the self-test was stopped; this host's logs are in {logs}")
        self._update(seconds=round(time.monotonic() - began_s, 1), logs=logs)
        return self._report

    def _update(self, **changes: object) -> None:
        self._report = structs.replace(self._report, **changes)

    def _clean_up(self, keep_logs: bool) -> str:
        logs = self._directories.remove(keep_logs=keep_logs)
        with suppress(PeerLostError):  # a shared directory is empty once every host is here
            self._hosts.combine(True, all, bool)
        self._hosts.close()
        self._directories.remove_empty()
        return logs

    def _test(self) -> None:
        if self._spread:
            self._meet()
        self._update(hosts=(_this_host(self._hosts.node),))
        self._directories.create(f"selftest-{self._hosts.token}", self._hosts.node)
        own = check_bucket(self._config.checkpoint.remote, self._say)
        self._update(checks=self._hosts.combine(own, combine_checks, tuple[Check, ...]))
        if any(check.state == "failed" for check in self._report.checks):
            return
        self._probe()
        found = self._report.hosts
        if self._report.errors:
            return
        if unequal := unequal_hosts(found, self._ranks_given):
            self._update(errors=(unequal,))
            return
        config = with_ranks(self._config, self._ranks_given, found)
        self._update(layout=_layout(config, found[0].backend))
        self._train(config, plan_scenarios(config, found[0].backend))

    def _meet(self) -> None:
        others_wait = False
        try:
            self._hosts.meet(self._request, self._config, self._directories.secret, self._say)
        except UsageError, StoppedWaiting, KeyboardInterrupt:
            others_wait = not self._hosts.first  # for this host's next attempt, with this secret
            raise
        except PeerLostError:
            self._update(hosts=(_this_host(self._hosts.node),))
            raise
        finally:
            if not others_wait:
                self._directories.remove_secret()

    def _probe(self) -> None:
        self._say("[1/3] finding devices and measuring rates")
        folder, settings = self._directories.own, self._config.launch
        file = folder / "host.json"
        file.write_bytes(msgspec.json.encode(self._report.hosts[0]))
        command = [*python_command(), "-m", _PROBE, str(file)]
        if settings.share_gpu:
            command += ["--gpus", "1"]
        elif self._ranks_given:
            command += ["--gpus", str(settings.nproc_per_node * max(1, settings.local_nodes))]
        if self._config.checkpoint.enabled:
            command += ["--disk", str(self._directories.checkpoints)]
        phase = Phase(
            title="the measurement of rates",
            command=command,
            environment=inherited_environment(),
            log=folder / "probe.log",
            timeout_s=_PROBE_S,
        )
        _, errors = run_phase(phase, self._hosts, self._say)
        own = msgspec.json.decode(file.read_bytes(), type=Host)
        self._update(hosts=(own,), errors=errors)
        if self._spread and self._config.snapshot.enabled and not errors:
            own = measure_network(own, self._hosts, self._config.snapshot.interfaces)
        found = self._hosts.combine(own, tuple, tuple[Host, ...])
        self._update(hosts=found, slowest=_slowest(found), warnings=slow_network_warnings(found))

    def _train(self, config: FtrainConfig, scenarios: Sequence[Scenario]) -> None:
        total = max(scenario.end for scenario in scenarios)
        self._say(f"[2/3] training the reference with plain PyTorch: {self._report.layout}")
        errors = self._launch(1, config, scenarios[:1], f"--steps={STEPS}", f"--reference={total}")
        unstarted = "the first launch failed" if errors else ""
        if not errors:
            self._say("[3/3] launching again, with faults")
            ends = [str(scenario.end) for scenario in scenarios if scenario.fault]
            arguments = (f"--steps={total}", "--faults-before", *ends)
            errors = self._launch(2, config, scenarios[1:], *arguments)
        self._update(errors=errors)

        def judge(parts: list[checks.Evidence]) -> _Verdict:
            evidence = checks.merged(parts)
            later = (replace(one, skipped=one.skipped or unstarted) for one in scenarios[1:])
            found = (checks.judge(s, evidence, world_size(config)) for s in (scenarios[0], *later))
            measured = next(iter(evidence.all_reduces), None)
            return _Verdict(tuple(found), checks.warnings_of(evidence), measured)

        own = checks.read_evidence(self._directories.run)
        found, warnings, all_reduce = self._hosts.combine(own, judge, _Verdict)
        found = (*self._report.checks, *found)
        warnings = (*self._report.warnings, *warnings)
        passed = not errors and all(check.state != "failed" for check in found)
        self._update(passed=passed, checks=found, warnings=warnings, all_reduce=all_reduce)

    def _launch(
        self, number: int, config: FtrainConfig, scenarios: Sequence[Scenario], *arguments: str
    ) -> tuple[str, ...]:
        """Launch the job on every host; returns their errors."""
        hosts, directories = self._hosts, self._directories
        here = [one for one in scenarios if one.node == hosts.node or not self._spread]
        config = launch_config(config, [one.fault for one in here if one.fault])
        run_dir, run_id = str(directories.run), f"selftest-{hosts.token}"
        run = "continue" if number > 1 else "auto"  # the second launch has other arguments
        config = replace(
            config,
            launch=replace(config.launch, node_rank=0, run_dir=run_dir, run_id=run_id, run=run),
            checkpoint=replace(config.checkpoint, dir=str(directories.checkpoints)),
        )
        options = [*to_overrides(config), *[f"--node-rank={hosts.node}"] * self._spread]
        job = [_JOB, f"--backend={self._report.hosts[0].backend}", f"--every={STEPS}", *arguments]
        phase = Phase(
            title=f"launch {number}",
            command=[*python_command(), "-m", "ftrain.launch.cli", "launch", *options, *job],
            environment=self._environment(),
            log=directories.own / f"launch{number}.log",
            timeout_s=_LAUNCH_S + config.detection.hang_s,
            step=self._step,
            on_step=partial(self._announce, scenarios) if number > 1 else lambda step: None,
        )
        code, errors = run_phase(phase, hosts, self._say)
        if code == UsageError.exit_code and not strict_path.exists(directories.run):
            # It refused the options.
            message = phase.log.read_text(errors="replace").strip().rpartition("ftrain: ")[2]
            raise UsageError(message)
        return errors

    def _environment(self) -> dict[str, str]:
        # A short secret as hex would look like a long one.
        secret = bytes.fromhex(self._hosts.secret or "").replace(b"\0", b"0")
        own = {
            SECRET_VARIABLE: os.fsdecode(secret),
            ETCD_PASSWORD_VARIABLE: etcd_password_from_environment(),
            RACK_VARIABLE: rack_from_environment(),
            "CUBLAS_WORKSPACE_CONFIG": ":4096:8",  # deterministic matrix products
        }
        # The configuration already holds what torchrun's variables say.
        inherited = {k: v for k, v in inherited_environment().items() if not k.startswith("PET_")}
        return inherited | {name: value for name, value in own.items() if value}

    def _step(self) -> int:
        digests = checks.read_digests(self._directories.run)
        return max((one.step for one in digests if one.generation != REFERENCE), default=0)

    def _announce(self, scenarios: Sequence[Scenario], step: int) -> None:
        name = next((one.name for one in scenarios if one.end > step and not one.skipped), "")
        if name and name != self._announced:
            self._announced = name
            self._say(f"      {name}")


def _this_host(node: int) -> Host:
    versions = {"ftrain": ftrain.__version__, "python": platform.python_version()}
    for package in ("torch", "xxhash"):
        with suppress(metadata.PackageNotFoundError):
            versions[package] = metadata.version(package)
    versions["kernel"] = f"{platform.release()} {platform.machine()}"
    return Host(node=node, name=socket.gethostname(), versions=versions)


def _slowest(hosts: Sequence[Host]) -> Rates:
    slowest = {}
    for name in Rates.__struct_fields__:
        rates = (getattr(host.rates, name) for host in hosts)
        slowest[name] = min((rate for rate in rates if rate is not None), default=None)
    return Rates(**slowest)


def _layout(config: FtrainConfig, backend: str) -> str:
    def counted(count: int, noun: str) -> str:
        return f"{count} {noun}{'s' * (count != 1)}"

    ranks = counted(world_size(config), "GPU rank" if backend == "nccl" else "CPU rank")
    nodes = counted(node_count(config), "local node" if config.launch.local_nodes else "node")
    spares = f" and {counted(config.launch.spares, 'spare')}" if config.launch.spares else ""
    shared = ", sharing a GPU" if config.launch.share_gpu else ""
    return f"{ranks} on {nodes}{spares}{shared}, {backend}"
