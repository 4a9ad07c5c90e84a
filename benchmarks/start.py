"""The time from a launch to a Trainer's first step, under ``ftrain launch --attach`` and torchrun.

::

    python benchmarks/start.py [--ranks 2] [--repeats 3] [--layouts site-packages editable]

Each layout is a virtual environment of links to this one's packages, in which transformers,
accelerate, datasets and peft are in another place. The launchers take turns, after one launch that
is not measured, which fills the page cache and writes any missing bytecode.
"""

from __future__ import annotations

import argparse
import shutil
import sysconfig
import tempfile
import venv
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from common import FTRAIN, ROOT, TORCHRUN, Record, launched, merged, print_records, write_results
from summaries import condensed

JOB = ROOT / "benchmarks" / "start_job.py"
LIBRARIES = ("transformers", "accelerate", "datasets", "peft")
LAYOUTS = ("site-packages", "PYTHONPATH", "editable")
ARMS = {"torchrun": TORCHRUN[1:], "ftrain": (*FTRAIN[1:], "launch", "--attach")}
TIMEOUT_S = 180


def make_layout(layout: str, folder: Path) -> tuple[Path, dict[str, str]]:
    """The Python of a new environment, and the variables that it needs.

    ``PYTHONPATH`` is what ``pip install --target`` leaves. ``editable`` is what ``pip install -e``
    leaves: the metadata and a ``.pth`` file in ``site-packages``, and the sources elsewhere.
    """
    venv.create(folder / "venv", symlinks=True)
    (packages,) = folder.glob("venv/lib/python*/site-packages")
    elsewhere = folder / "libraries"
    elsewhere.mkdir()
    for entry in Path(sysconfig.get_path("purelib")).iterdir():
        is_metadata = entry.suffix == ".dist-info" and entry.name.partition("-")[0] in LIBRARIES
        is_moved = layout != "site-packages" and (
            entry.name in LIBRARIES or (is_metadata and layout == "PYTHONPATH")
        )
        if is_moved:  # a link would lead back into site-packages
            shutil.copytree(entry, elsewhere / entry.name)
        else:
            (packages / entry.name).symlink_to(entry)
    if layout == "editable":
        (packages / "__editable__.libraries.pth").write_text(f"{elsewhere}\n")
    variables = {"PYTHONPATH": str(elsewhere)} if layout == "PYTHONPATH" else {}
    return folder / "venv/bin/python", variables


def first_step_s(command: Sequence[str | Path], ranks: int, variables: dict[str, str]) -> float:
    """Seconds from the start of a launch, in a new directory, until each rank has done a step."""

    def has_stepped(records: list[Record]) -> bool:
        return sum(record["step"] == 1 for record in records) == ranks

    with (
        tempfile.TemporaryDirectory(prefix="ftrain-start-") as folder,
        launched(command, Path(folder), variables) as launch,
    ):
        records = launch.wait_for(has_stepped, TIMEOUT_S)
    last_ns: int = max(record["t_ns"] for record in records if record["step"] == 1)
    return (last_ns - launch.began_ns) / 1e9


def measure(layout: str, ranks: int, repeats: int) -> Record:
    """The times of both launchers in one layout."""
    seconds: dict[str, list[float]] = {arm: [] for arm in ARMS}
    with tempfile.TemporaryDirectory(prefix="ftrain-start-") as folder:
        python, variables = make_layout(layout, Path(folder))
        for _ in range(repeats):
            for arm, words in ARMS.items():
                command = (python, *words, "--nproc-per-node", str(ranks), JOB)
                seconds[arm].append(first_step_s(command, ranks, variables))
    ratio = median(seconds["ftrain"]) / median(seconds["torchrun"])
    return {"layout": layout, "ranks": ranks, **seconds, "ratio": ratio}


def main() -> None:
    """Measure each layout, and print and store the figures."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--repeats", type=int, default=3, help="launches of each launcher")
    parser.add_argument("--layouts", nargs="+", choices=LAYOUTS, default=LAYOUTS)
    args = parser.parse_args()
    warm_up = (*FTRAIN, "launch", "--attach", "--nproc-per-node", str(args.ranks), JOB)
    first_step_s(warm_up, args.ranks, {"PYTHONDONTWRITEBYTECODE": ""})
    records = [measure(layout, args.ranks, args.repeats) for layout in args.layouts]
    columns = [
        ("layout", lambda record: record["layout"]),
        ("torchrun, s", lambda record: f"{median(record['torchrun']):.1f}"),
        ("ftrain, s", lambda record: f"{median(record['ftrain']):.1f}"),
        ("ratio", lambda record: f"{record['ratio']:.2f}"),
    ]
    print_records(f"Median time to the first step, {args.ranks} ranks", columns, records)
    stored = merged("start", condensed(records, *ARMS), "layout", "ranks")
    write_results("start", {"records": stored})


if __name__ == "__main__":
    main()
