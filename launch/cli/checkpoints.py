"""``ftrain checkpoints``: inspect, verify, convert and delete a run's checkpoints."""

from __future__ import annotations

import argparse
import json
import os
import sys
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path
from typing import Any

from ftrain.comms.errors import RunDirectoryError
from ftrain.launch.common.checkpoints.checkpoint_location import follow_uploads, is_address
from ftrain.launch.common.checkpoints.copied_runs import remote_conflict
from ftrain.launch.common.output.revealing import revealed_output
from ftrain.launch.supervisor.options import Parser
from ftrain.runtime.integrations.interop.target import discard

_SIGNAL_POLL_S = 0.1
_EXIT_INTERRUPTED = 130
_SHOW_CURSOR = "\x1b[?25h"  # a progress bar hides it
_EXAMPLES = """\
RUN is a run directory (ftrain-runs/train), a checkpoint directory (checkpoint.dir) or an
object store URI (checkpoint.remote: s3://, gs://, az://, hdfs:// or file:///).

  ftrain checkpoints list RUN                      list the checkpoints
  ftrain checkpoints show RUN --step 400           show its tensors, layout and files
  ftrain checkpoints verify RUN                    verify every checksum
  ftrain checkpoints export --to safetensors RUN weights/
  ftrain checkpoints import --from safetensors weights/ NEW_RUN
  ftrain checkpoints prune RUN --keep-last 3 --keep-every 1000 --dry-run
  ftrain checkpoints rollback RUN --step 400       resume from step 400 next time
  ftrain checkpoints list RUN --remote             also list those in checkpoint.remote
  ftrain checkpoints verify "s3://bucket/prefix?region=eu-central-1"

Every command takes --json and has its own help: ftrain checkpoints export --help
"""
_PLACE = "a run directory, a checkpoint directory, or a URI such as s3://bucket/prefix"
_EXPORT = """\
  ftrain checkpoints export --to safetensors RUN weights/
        a directory in Hugging Face's layout: shards of at most --shard-size, and their index
  ftrain checkpoints export --to huggingface RUN model/
        what from_pretrained reads of a Transformers model, or only the adapters of a PEFT model
  ftrain checkpoints export --to torch RUN model.pt
        one file: model.load_state_dict(torch.load("model.pt", weights_only=True))
  ftrain checkpoints export --to dcp --all --step 400 RUN dcp/
        a directory for torch.distributed.checkpoint.load, with the optimizer state

  ftrain checkpoints export --to torch s3://bucket/prefix model.pt
        read directly from an object store

Without --all, one model's parameters and buffers are exported under their state_dict() names.
OUT must not exist. It appears only when the export is complete.
"""
_IMPORT = """\
  ftrain checkpoints import --from safetensors weights/ ftrain-runs/finetune
  ftrain checkpoints import --from torch model.pt ftrain-runs/finetune
  ftrain checkpoints import --from dcp dcp/ ftrain-runs/finetune
  ftrain launch --run-dir ftrain-runs/finetune train.py

The run starts at step 0 with these weights. The optimizer, scheduler, data position and RNG
start fresh. Tensor names and shapes must match the script's model.
"""
_PRUNE = """\
  ftrain checkpoints prune RUN --keep-last 3 --dry-run      list what would be deleted
  ftrain checkpoints prune RUN --keep-last 3                delete all but the newest three
  ftrain checkpoints prune RUN --keep-last 1 --keep-every 1000
        also keep the first checkpoint of every 1000 steps
  ftrain checkpoints prune RUN --pin 400                    never delete step 400
  ftrain checkpoints prune RUN --unpin 400
  ftrain checkpoints prune RUN --runs 1-3,5                 delete those of these earlier runs
  ftrain checkpoints prune RUN --marked                     delete the unsound and set-aside ones

The newest sound checkpoint is never deleted.
"""
_ROLLBACK = """\
  ftrain checkpoints rollback RUN --step 400                  resume from step 400
  ftrain checkpoints rollback RUN --step 400 --skip 450:453   and leave out 450, 451 and 452

Newer checkpoints are set aside, not deleted. To undo a rollback, roll back to one of them.
"""


def checkpoints(tokens: Sequence[str]) -> int:
    """Run a subcommand and return its exit code; raises FtrainError with a message for the user."""
    found = _parser().parse_args(tokens)
    with revealed_output(found.place, as_json=found.json):
        return _run(found)


def _run(found: argparse.Namespace) -> int:
    run: Callable[[argparse.Namespace], int] = found.run
    if (bucket := follow_uploads(found.place)) != found.place:
        changes = run in (_prune, _rollback)
        if changes and (conflict := remote_conflict(Path(found.place), bucket)):
            raise RunDirectoryError(f"{conflict}: name the URI to change them all the same")
        found.place = bucket
        found.remote = False
    if not (is_address(found.place) or found.remote):
        return run(found)
    return run_interruptible(partial(run, found), partial(_tidy, found.out))


def run_interruptible(action: Callable[[], int], tidy: Callable[[], None]) -> int:
    """What ``action`` returns; Ctrl-C ends the process, after ``tidy``, whatever is going on.

    Python looks at signals in the main thread, and only between two steps of its own: in obstore it
    may be for minutes.  So another thread does the work, and the main thread waits.  Threads that
    wait in C++ can't be ended; the process can.
    """
    with ThreadPoolExecutor(1, "ftrain-command") as worker:
        try:
            working = worker.submit(action)
            while not wait([working], _SIGNAL_POLL_S).done:
                pass  # a signal that another thread receives does not wake this one
            return working.result()
        except KeyboardInterrupt:
            tidy()
            if sys.stderr.isatty():
                os.write(sys.stderr.fileno(), _SHOW_CURSOR.encode())
            os._exit(_EXIT_INTERRUPTED)


def _tidy(out: str) -> None:
    if out:
        discard(Path(out))


def _parser() -> Parser:
    parser = Parser(
        prog="ftrain checkpoints",
        usage="ftrain checkpoints {list,show,verify,export,import,prune,rollback} ...",
        description="Inspect, verify, convert and delete a run's checkpoints.",
        epilog=_EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    commands = parser.add_subparsers(
        dest="command", required=True, metavar="COMMAND", prog=parser.prog
    )

    def add(name: str, run: Callable[[argparse.Namespace], int], text: str, more: str = "") -> Any:
        command = commands.add_parser(
            name,
            help=text,
            description=text[:1].upper() + text[1:] + ".",
            epilog=more,
            formatter_class=argparse.RawDescriptionHelpFormatter,
        )
        command.set_defaults(run=run, remote=False, out="")
        command.add_argument("--json", action="store_true", help="print the result as JSON")
        return command

    of_step: dict[str, Any] = {"type": int, "metavar": "N", "help": "use the checkpoint of step N"}
    listing = add("list", _list, "list the checkpoints")
    listing.add_argument("--verify", action="store_true", help="also verify their checksums")
    listing.add_argument(
        "--remote", action="store_true", help="also list those in checkpoint.remote"
    )
    showing = add("show", _show, "show a checkpoint's contents (default: the newest)")
    showing.add_argument("--step", **of_step)
    verifying = add("verify", _verify, "read the checkpoints and verify their checksums")
    verifying.add_argument("--step", **of_step)
    pruning = add("prune", _prune, "delete old checkpoints", _PRUNE)
    pruning.add_argument("--keep-last", type=int, metavar="N", help="keep the newest N")
    pruning.add_argument(
        "--keep-every", type=int, default=0, metavar="N", help="also keep one every N steps"
    )
    pruning.add_argument("--dry-run", action="store_true", help="only list what would be deleted")
    for name, text in (("--pin", "never delete this step"), ("--unpin", "remove a pin")):
        pruning.add_argument(name, type=int, action="append", default=[], metavar="STEP", help=text)
    pruning.add_argument(
        "--runs", metavar="LIST", help="delete those of these earlier runs or trainers, as in 1-3,5"
    )
    pruning.add_argument(
        "--marked", action="store_true", help="delete those that are unsound or set aside"
    )
    rolling = add("rollback", _rollback, "make the next launch resume from a step", _ROLLBACK)
    rolling.add_argument("--step", required=True, **of_step)
    rolling.add_argument(
        "--generation", type=int, metavar="G", help="which one, if several have that step"
    )
    rolling.add_argument(
        "--skip",
        action="append",
        default=[],
        metavar="A:B",
        help="leave out the batches of steps A to B-1",
    )
    for command in (listing, showing, verifying, pruning, rolling):
        command.add_argument("place", metavar="RUN_OR_URI", help=_PLACE)
    _add_transfers(add, of_step)
    return parser


def _add_transfers(add: Callable[..., Any], of_step: dict[str, Any]) -> None:
    kinds = ("safetensors", "dcp", "torch")
    exporting = add("export", _export, "export a checkpoint to another format", _EXPORT)
    targets = (*kinds, "huggingface")
    exporting.add_argument("--to", required=True, choices=targets, help="output format")
    exporting.add_argument("--step", **of_step)
    exporting.add_argument(
        "--best",
        action="store_true",
        help="export the trainer's best step up to that checkpoint, which jobs with a bucket keep",
    )
    what = exporting.add_mutually_exclusive_group()
    what.add_argument("--model-only", action="store_true", help="export one model (default)")
    what.add_argument("--all", action="store_true", help="export all models and optimizers")
    what.add_argument(
        "--model", default="", metavar="NAME", help="the model to export (default: model)"
    )
    exporting.add_argument(
        "--shard-size",
        default="5GB",
        metavar="SIZE",
        help="maximum size of a safetensors shard (default: 5GB)",
    )
    exporting.add_argument("place", metavar="RUN_OR_URI", help=_PLACE)
    exporting.add_argument("out", metavar="OUT", help="local file (torch) or directory to create")
    importing = add("import", _import, "create a run from model weights in another format", _IMPORT)
    importing.add_argument("--from", dest="kind", required=True, choices=kinds, help="input format")
    importing.add_argument(
        "--model",
        default="model",
        metavar="NAME",
        help="the model's name in the Session (default: model)",
    )
    importing.add_argument(
        "--dtype",
        default="",
        metavar="TYPE",
        help="convert floating-point tensors, e.g. to float32",
    )
    importing.add_argument("path", metavar="PATH", help="the file or directory to import")
    importing.add_argument("place", metavar="RUN", help="a run directory without checkpoints")


def _list(found: argparse.Namespace) -> int:
    from ftrain.launch.cli.inspection import list_versions

    return list_versions(found.place, remote=found.remote, verify=found.verify, as_json=found.json)


def _show(found: argparse.Namespace) -> int:
    from ftrain.launch.cli.inspection import show_version

    return show_version(found.place, found.step, as_json=found.json)


def _verify(found: argparse.Namespace) -> int:
    from ftrain.launch.cli.inspection import verify_versions

    return verify_versions(found.place, found.step, as_json=found.json)


def _prune(found: argparse.Namespace) -> int:
    from ftrain.launch.cli.prune import PruneRequest, prune
    from ftrain.launch.common.checkpoints.kept_runs import parse_numbers

    request = PruneRequest(
        found.keep_last,
        found.keep_every,
        found.dry_run,
        tuple(found.pin),
        tuple(found.unpin),
        found.marked,
        frozenset() if found.runs is None else parse_numbers(found.runs),
    )
    return prune(found.place, request, as_json=found.json)


def _rollback(found: argparse.Namespace) -> int:
    from ftrain.launch.cli.rollback import rollback

    _tell(rollback(found.place, found.step, found.skip, found.generation), as_json=found.json)
    return 0


def _export(found: argparse.Namespace) -> int:
    from ftrain.launch.cli.transfer import export_version

    told = export_version(
        found.place,
        found.out,
        found.to,
        step=found.step,
        best=found.best,
        everything=found.all,
        model=found.model,
        shard_size=found.shard_size,
    )
    _tell(told, as_json=found.json)
    return 0


def _import(found: argparse.Namespace) -> int:
    from ftrain.launch.cli.transfer import import_version

    told = import_version(found.path, found.place, found.kind, model=found.model, dtype=found.dtype)
    _tell(told, as_json=found.json)
    return 0


def _tell(told: dict[str, Any], *, as_json: bool) -> None:
    """Print what was done: an object, or the lines in its ``text``."""
    print(json.dumps(told, indent=2) if as_json else "\n".join(told["text"]))
