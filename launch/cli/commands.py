"""``ftrain``: the command line. Everything heavy is imported when it is needed."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from functools import partial

import ftrain
from ftrain.comms.errors import FtrainError, UsageError
from ftrain.launch.cli.newest_run import RUN_DIR_HELP, given_or_newest, require_run_dir
from ftrain.launch.supervisor.options import Parser

_HELP = """\
usage: ftrain COMMAND ...

Fault-tolerant training of PyTorch scripts.

  init DIR               write a runnable train.py and a config (--slurm, --kubernetes, ...)
  launch [options] [group=choice key=value ...] train.py [its arguments]
                         run a training script and recover from faults (ftrain launch --help)
  selftest [launch options]
                         test recovery on these devices and hosts (ftrain selftest --help)
  verify [launch options] train.py [its arguments]
                         check that a script resumes exactly (ftrain verify --help)
  explore [--budget 10m] -- [launch options] train.py [its arguments]
                         search a job for cascading failures (ftrain explore --help)
  status [RUN_OR_URI]    show a run's processes and progress (--json, --watch)
  save RUN_DIR           have a running job write a checkpoint and upload it
  stop RUN_DIR           have a running job save and stop, and keep schedulers from restarting it
  clear-host RUN_DIR HOST
                         have a run forget a bad host that was repaired
  inject RUN_DIR kind=sigkill rank=1
                         inject a fault into a running job
  report [RUN_DIR]       summarize a run's failures and recoveries (--html, --parquet, ...)
  diagnose RUN_DIR       replay the rules that name hung, slow and corrupt ranks and links
  checkpoints list|show|verify|export|import|prune|rollback RUN_OR_URI
                         manage checkpoints (ftrain checkpoints --help)
  check-site [--join HOST:PORT] [launch options]
                         test the network between two sites (ftrain check-site --help)
  notify [launch options]
                         send a test notification to your webhook or command
  doctor [train.py]      check this machine and, optionally, a script

ftrain --version         print the version

A program that uses Hugging Face Trainer, TRL or Lightning runs unchanged: ftrain launch --attach.
If you write the training loop yourself, add a Session to it:

  session = ftrain.Session(model=model, optimizer=optimizer, data=loader, total_steps=1000)
  for step, batch in session.steps():  # resumes at the right step and batch
      ...                              # forward, backward, optimizer.step(), zero_grad()
"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command; returns its exit code. Errors are one message on standard error."""
    tokens = list(sys.argv[1:] if argv is None else argv)
    if sys.version_info >= (3, 15):
        sys.set_lazy_imports("normal")  # PYTHON_LAZY_IMPORTS is meant for the script
    try:
        code = _dispatch(tokens)
        sys.stdout.flush()
        return code
    except FtrainError as error:
        print(f"ftrain: {error}", file=sys.stderr)
        return error.exit_code
    except PermissionError as error:
        if error.filename is None:
            raise  # nothing that the user named
        print(f"ftrain: {error.filename}: {error.strerror}", file=sys.stderr)
        return UsageError.exit_code
    except BrokenPipeError:  # `ftrain report … | head`
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 0
    except KeyboardInterrupt:
        return 130


def _dispatch(tokens: list[str]) -> int:
    if not tokens or tokens[0] in ("-h", "--help", "help"):
        print(_HELP, end="")
        return 0 if tokens else 2
    if tokens[0] in ("-V", "--version"):
        print(f"ftrain {ftrain.__version__}")
        return 0
    command = _COMMANDS.get(tokens[0])
    if command is None:
        raise UsageError(
            f"there is no command '{tokens[0]}': it is one of {', '.join(_COMMANDS)}"
            + (f" (did you mean: ftrain launch {tokens[0]}?)" if tokens[0].endswith(".py") else "")
        )
    return command(tokens[1:])


def _init(tokens: Sequence[str]) -> int:
    from ftrain.launch.cli.init import init_command

    return init_command(tokens)


def _launch(tokens: Sequence[str]) -> int:
    from ftrain.launch.supervisor.start import launch

    return launch(tokens)


def _verify(tokens: Sequence[str]) -> int:
    from ftrain.launch.cli.verify import verify_command

    return verify_command(tokens)


def _selftest(tokens: Sequence[str]) -> int:
    from ftrain.launch.cli.selftest import selftest_command

    return selftest_command(tokens)


def _explore(tokens: Sequence[str]) -> int:
    from ftrain.launch.cli.explore import explore_command

    return explore_command(tokens)


def _status(tokens: Sequence[str]) -> int:
    parser = Parser(prog="ftrain status", description="Show a run's processes and progress.")
    parser.add_argument(
        "run_dir",
        nargs="?",
        metavar="RUN_OR_URI",
        help=f"{RUN_DIR_HELP}, or the URI in checkpoint.remote",
    )
    form = parser.add_mutually_exclusive_group()
    form.add_argument("--json", action="store_true", help="print the result as JSON")
    form.add_argument("--watch", action="store_true", help="refresh until the run ends")
    found = parser.parse_args(tokens)
    from ftrain.launch.common.checkpoints.checkpoint_location import is_address

    if is_address(found.run_dir or ""):
        if found.watch:
            raise UsageError("--watch needs a run directory: leave it out to see a URI's status")
        from ftrain.launch.cli.checkpoints import run_interruptible
        from ftrain.launch.reporting.bucket_status import show_bucket_status

        show = partial(show_bucket_status, found.run_dir, as_json=found.json)
        return run_interruptible(show, lambda: None)
    found.run_dir = given_or_newest(found.run_dir)
    from ftrain.launch.common.output.revealing import revealed_output

    with revealed_output(found.run_dir, as_json=found.json):
        if found.watch:
            from ftrain.launch.reporting.watch import watch_status

            return watch_status(found.run_dir)
        from ftrain.launch.reporting.status import show_status

        return show_status(found.run_dir, as_json=found.json)


def _save(tokens: Sequence[str]) -> int:
    from ftrain.launch.cli.save_and_stop import request_command

    return request_command("save", tokens)


def _stop(tokens: Sequence[str]) -> int:
    from ftrain.launch.cli.save_and_stop import request_command

    return request_command("stop", tokens)


def _clear_host(tokens: Sequence[str]) -> int:
    from ftrain.launch.cli.clear_host import clear_host_command

    return clear_host_command(tokens)


def _inject(tokens: Sequence[str]) -> int:
    parser = Parser(
        prog="ftrain inject",
        description="Inject a fault into a running job.",
        epilog="example: ftrain inject ftrain-runs/train kind=sigkill rank=1",
    )
    parser.add_argument("run_dir", metavar="RUN_DIR", help="the run directory")
    parser.add_argument(
        "fault", nargs="+", metavar="key=value", help="the fault: kind, rank, node, group, ..."
    )
    found = parser.parse_args(tokens)
    require_run_dir(found.run_dir)
    from ftrain.launch.cli.inject import inject

    return inject(found.run_dir, found.fault)


def _notify(tokens: Sequence[str]) -> int:
    from ftrain.launch.cli.notify import notify_command

    return notify_command(tokens)


def _check_site(tokens: Sequence[str]) -> int:
    from ftrain.launch.cli.check_site import check_site_command

    return check_site_command(tokens)


def _report(tokens: Sequence[str]) -> int:
    from ftrain.launch.cli.report import report_command

    return report_command(tokens)


def _diagnose(tokens: Sequence[str]) -> int:
    from ftrain.launch.cli.diagnose import diagnose_command

    return diagnose_command(tokens)


def _checkpoints(tokens: Sequence[str]) -> int:
    from ftrain.launch.cli.checkpoints import checkpoints

    return checkpoints(tokens)


def _doctor(tokens: Sequence[str]) -> int:
    parser = Parser(
        prog="ftrain doctor",
        description="Check that this machine meets ftrain's requirements.",
    )
    parser.add_argument(
        "script", nargs="?", help="also check this script for code that prevents an exact resume"
    )
    found = parser.parse_args(tokens)
    from ftrain.launch.cli.doctor import show_doctor

    return show_doctor(found.script)


_COMMANDS: dict[str, Callable[[Sequence[str]], int]] = {
    "launch": _launch,
    "status": _status,
    "inject": _inject,
    "report": _report,
    "diagnose": _diagnose,
    "checkpoints": _checkpoints,
    "doctor": _doctor,
    "verify": _verify,
    "explore": _explore,
    "selftest": _selftest,
    "check-site": _check_site,
    "notify": _notify,
    "init": _init,
    "save": _save,
    "stop": _stop,
    "clear-host": _clear_host,
}
