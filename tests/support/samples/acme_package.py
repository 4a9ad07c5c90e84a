"""Puts the example's trainer and adapter into a folder, as pip would."""

import shutil
import tomllib

from locations import ROOT

EXAMPLE = ROOT / "examples" / "adapter"


def install_entry_point(folder, package, line, version="1.0"):
    info = folder / f"{package}-{version}.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {package}\nVersion: {version}\n")
    (info / "entry_points.txt").write_text(f"[ftrain.adapters]\n{line}\n")


def install_acme(folder, version="1.0"):
    for path in EXAMPLE.glob("*.py"):
        shutil.copy(path, folder)
    project = tomllib.loads((EXAMPLE / "pyproject.toml").read_text())["project"]
    ((name, value),) = project["entry-points"]["ftrain.adapters"].items()
    install_entry_point(folder, project["name"], f"{name} = {value}", version)
