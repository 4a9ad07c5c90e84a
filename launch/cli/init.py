"""``ftrain init``: copies a script, a config and cluster files from the installed examples."""

from __future__ import annotations

import os
import shlex
from collections.abc import Sequence
from pathlib import Path

import ftrain
from ftrain.comms.errors import UsageError
from ftrain.comms.files.paths import require_local_path
from ftrain.launch.supervisor.options import Parser

_EXAMPLES = Path(ftrain.__file__).with_name("examples")
# For each option: its help, its files among the examples, and the folder that they go to.
_EXTRAS = {
    "slurm": ("a batch script", "clusters/*.sbatch", ""),
    "kubernetes": ("manifests for a Job and for Kubeflow", "clusters/*.yaml", "kubernetes"),
    "skypilot": ("a managed job for spot machines", "clusters/skypilot/*.yaml", ""),
    "monitoring": ("Prometheus rules and a Grafana dashboard", "monitoring/*.*", "monitoring"),
}
_LAUNCH = "ftrain launch --config-name ftrain.yaml faults=kill_rank faults.at_step=50 train.py"


def init_command(tokens: Sequence[str]) -> int:
    """Write the files that are not there yet; returns the exit code."""
    parser = Parser(
        prog="ftrain init",
        description="Write a runnable train.py and its ftrain.yaml. No file is overwritten.",
    )
    parser.add_argument("directory", metavar="DIR", help="where to write; created if necessary")
    for name, (text, _, _) in _EXTRAS.items():
        parser.add_argument(f"--{name}", action="store_true", help=f"also write {text}")
    found = parser.parse_args(tokens)
    if not found.directory:
        raise UsageError("DIR is empty: name a directory, or . for this one")
    require_local_path("DIR", found.directory, "name a directory of this machine")
    directory = Path(os.path.expanduser(found.directory))
    wanted = [("starter/*.*", "")]
    wanted += [extra[1:] for name, extra in _EXTRAS.items() if getattr(found, name)]
    written = []
    for pattern, folder in wanted:
        for source in sorted(_EXAMPLES.glob(pattern)):
            target = directory / folder / source.name
            if is_new := _create(target, source.read_bytes()):
                written.append(source.name)
            print(f"wrote {target}" if is_new else f"kept {target}, which exists")
    if "skypilot.yaml" in written:
        print("\nIn skypilot.yaml, set infra to your bucket's cloud and region.")
    if "train.py" in written:
        print("\nThis trains on two ranks, and kills one of them at step 50:\n")
        print(f"  cd {shlex.quote(str(directory))} && {_LAUNCH}")
    return 0


def _create(path: Path, content: bytes) -> bool:
    """Write a new file; False if something has that name, even a broken link."""
    if os.path.lexists(path):
        return False
    created = False
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("xb") as file:
            created = True
            file.write(content)
    except OSError as error:
        if created:  # the next call would keep half a file
            path.unlink()
        why = "a file is in the way" if isinstance(error, FileExistsError) else error.strerror
        raise UsageError(f"{path} can't be written ({why}): choose another directory") from None
    return True
