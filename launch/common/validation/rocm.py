"""Recognizes a ROCm build of torch, on which ftrain runs untested."""

from __future__ import annotations

import importlib.util
import re
from pathlib import Path

from ftrain.configs.schema import FtrainConfig

_HIP = re.compile(rb"""^hip\b[^=\n]*=\s*['"]([\w.+-]+)['"]""", re.MULTILINE)


def rocm_warning() -> str:
    """What to say if the installed torch is built for ROCm; otherwise ""."""
    if not (version := _hip_version()):
        return ""
    return (
        f"ROCm is untested, and this torch is built for it (HIP {version}): run `ftrain selftest` "
        "first. NVML does not see AMD GPUs, so ftrain has no hardware findings for them (use "
        "detection.health_command), and a restart does not wait for a dead rank's GPU memory"
    )


def rocm_notes(config: FtrainConfig) -> list[str]:
    """The warning, on the job's first host.  A fleet's launch gives it for its groups."""
    if config.launch.node_rank or config.fleet.directory:
        return []
    return [warning] if (warning := rocm_warning()) else []


def _hip_version() -> str:
    """``torch.version.hip``, from its file: importing torch takes seconds, and may crash."""
    try:
        spec = importlib.util.find_spec("torch")
        if spec is None or spec.origin is None:
            return ""
        found = _HIP.search(Path(spec.origin).with_name("version.py").read_bytes())
    except OSError, ValueError:
        return ""
    return found[1].decode() if found else ""
