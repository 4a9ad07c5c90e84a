"""The conformance test for adapters: a program under ``--attach``, with kills, against torchrun."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import zip_longest
from pathlib import Path
from typing import Any

from ftrain.comms.environment import inherited_environment
from ftrain.comms.errors import UsageError
from ftrain.comms.host.process import python_command
from ftrain.configs.parser.resolve import resolve
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.common.validation.launchers import launcher_of
from ftrain.launch.supervisor.options import LaunchRequest, parse_launch
from ftrain.launch.supervisor.programs import with_command
from ftrain.launch.supervisor.scratch import check_scratch_launch, scratch_arguments

_PROBE = "ftrain.launch.worker.update_probe"
_UPDATES_MIN = 8
_KILLS = 3
_LOG_LINES = 25
_STOP_S = 5.0
# torchrun's workers get what launched ranks get: sums and the order of sets depend on these.
_ONE_THREAD = {"OMP_NUM_THREADS": "1", "MKL_NUM_THREADS": "1"}
_DEFAULTS = {"PYTHONHASHSEED": "0", "GLIBC_TUNABLES": "glibc.malloc.hugetlb=1"}


def assert_adapter_conforms(*command: str | os.PathLike[str], timeout_s: float = 600.0) -> None:
    """Fail unless a program trains under ``--attach``, through kills, as it does under torchrun.

    ``command`` is what follows ``ftrain launch``: a short, seeded program that doesn't use ftrain.
    ``{output}`` in its arguments becomes a new directory for each of the two runs::

        assert_adapter_conforms("--nproc-per-node=2", "train.py", "--output-dir={output}")

    The weights are compared after every update.  The first kill ends the launch, and the next
    launch resumes from disk.  Two more kills, and one after training, restart from memory.

    Args:
        timeout_s: for each of the three launches.

    Raises:
        UsageError: the command line is wrong.
    """
    __tracebackhide__ = True  # pytest shows the caller's line
    request = parse_launch([os.fspath(word) for word in command])
    config = resolve(request.overrides, request.user_config)
    config = replace(config, launch=replace(config.launch, attach=True, threads_per_rank=1))
    check_scratch_launch("verify", request, config)
    if config.launch.local_nodes:
        raise UsageError("the conformance test runs on one node: leave out --local-nodes")
    if launcher := launcher_of(["-m"] * request.module + list(request.argv)):
        raise UsageError(f"the conformance test runs its own torchrun: leave out {launcher}")
    request = with_command(request, config)
    with tempfile.TemporaryDirectory(prefix="ftrain-conformance-") as scratch:
        plain = _Run(request, config, Path(scratch, "torchrun"), timeout_s)
        attached = _Run(request, config, Path(scratch, "ftrain"), timeout_s)
        for run in (plain, attached):
            (run.folder / "output").mkdir(parents=True)
        plain.torchrun()
        _train_with_kills(attached, plain.updates())


def _train_with_kills(run: _Run, expected: list[list[str]]) -> None:
    count = min(map(len, expected))
    if count < _UPDATES_MIN:
        raise run.failure(
            f"under torchrun, a torch.optim.Optimizer updated the weights {count} times: the test "
            f"needs at least {_UPDATES_MIN}"
        )
    kills = [count * (number + 1) // (_KILLS + 1) for number in range(_KILLS)]

    def order_kill(rank: int, point: str) -> None:
        (run.folder / f"kill{rank}-{point}").touch()

    order_kill(0, expected[0][kills[0]])
    run.launch(max_restarts=0)
    _compare(run, expected, False, "The adapter changes the training, or the program is not seeded")
    if list(run.folder.glob("kill*")):
        raise run.failure("under ftrain, the program ended before the first kill")
    for number, update in enumerate(kills[1:], 1):
        rank = number % len(expected)
        order_kill(rank, expected[rank][update])
    order_kill(0, "end")
    code = run.launch(max_restarts=_KILLS)
    events = run.events()
    plans = [one["formation"]["restore"] for one in events if one["kind"] == "formation"]
    if not any(plan["version"] and plan["version"]["step"] for plan in plans):
        raise run.failure(
            "no restart restored a snapshot: the adapter was not found, or has not created a "
            "Session and begun and ended its steps"
        )
    killed = ", ".join(str(update + 1) for update in kills)
    lost = f"Ranks were killed in updates {killed}: the adapter does not restore all state"
    _compare(run, expected, code == 0, lost)
    if code:
        raise run.failure(f"the launch that resumed the run ended with exit code {code}")
    for event in events:
        if event["kind"] == "incident" and event.get("check") == "differs":
            raise run.failure(f"the restart check found a difference: {event['check_reason']}")


def _compare(run: _Run, expected: list[list[str]], complete: bool, cause: str) -> None:
    for rank, (wanted, found) in enumerate(zip(expected, run.updates(), strict=True)):
        pairs = zip_longest(wanted if complete else wanted[: len(found)], found)
        index = next((index for index, (one, other) in enumerate(pairs) if one != other), None)
        if index is not None:
            raise run.failure(f"update {index + 1} on rank {rank} differs from torchrun's. {cause}")


@dataclass(frozen=True, slots=True)
class _Run:
    """One training of the program, from its start to its end."""

    request: LaunchRequest
    config: FtrainConfig
    folder: Path
    timeout_s: float

    def torchrun(self) -> None:
        probe = Path(__file__).parents[1] / "worker" / "update_probe.py"
        ranks = f"--nproc-per-node={self.config.launch.nproc_per_node}"
        program = [*["-m"] * self.request.module, *self._argv()]
        given = inherited_environment()
        variables = {name: given.get(name, value) for name, value in _DEFAULTS.items()}
        worker = ["env", *map("=".join, (variables | _ONE_THREAD).items()), *python_command()]
        worker += [str(probe), str(self.folder), *program]
        options = ["--standalone", "--local-addr=127.0.0.1", ranks, "--no-python"]
        if code := self._execute(
            [sys.executable, "-m", "torch.distributed.run", *options, *worker]
        ):
            raise self.failure(f"under torchrun, the program ended with exit code {code}")

    def launch(self, max_restarts: int) -> int:
        launch = self.config.launch
        config = replace(
            self.config,
            launch=replace(launch, max_restarts=max_restarts, preload=(*launch.preload, _PROBE)),
            snapshot=replace(self.config.snapshot, enabled=True, every_steps=1),
        )
        request = replace(self.request, argv=self._argv())
        arguments = scratch_arguments(request, config, self.folder / "run")
        return self._execute([*python_command(), "-m", "ftrain.launch.cli", "launch", *arguments])

    def updates(self) -> list[list[str]]:
        """Each rank's digests of the weights.  An update that was repeated exactly counts once."""
        paths = (self.folder / f"updates{n}" for n in range(self.config.launch.nproc_per_node))
        return [list(dict.fromkeys(_lines(path))) for path in paths]

    def events(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in _lines(self.folder / "run" / "events.jsonl")]

    def failure(self, text: str) -> AssertionError:
        shown = _lines(self.folder / "log")[-_LOG_LINES:]
        return AssertionError("\n  ".join([text, *shown]))

    def _argv(self) -> tuple[str, ...]:
        output = str(self.folder / "output")
        return tuple(word.replace("{output}", output) for word in self.request.argv)

    def _execute(self, command: Sequence[str]) -> int:
        with (self.folder / "log").open("ab") as log:
            process = subprocess.Popen(
                command,
                env=inherited_environment(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
            )
        try:
            return process.wait(self.timeout_s)
        except subprocess.TimeoutExpired:
            raise self.failure(f"a run did not end in {self.timeout_s:g} s") from None
        finally:
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(_STOP_S)
            process.kill()
            process.wait()


def _lines(path: Path) -> list[str]:
    return path.read_text(errors="replace").splitlines() if path.exists() else []
