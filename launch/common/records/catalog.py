"""Which files are records, and what of them may leave the host.

A record's name is a root, ``run`` or ``checkpoints``, and a path in that directory.  Names from the
store or from another host are used only if they are in this catalog.
"""

from __future__ import annotations

import json
import re

import msgspec

from ftrain.comms.wire import BAD_INPUT
from ftrain.launch.common.validation.arguments import without_secrets

RUN = "run"
CHECKPOINTS = "checkpoints"
STATE = "run/state/"
TRACKERS = "run/trackers/"
HANDOFF = "checkpoints/handoff-launch/"
RECOVERY = "run/state/recovery.json"
TRAINERS = "checkpoints/trainers.json"
OUTPUTS = "checkpoints/outputs.json"

_UPLOADED = re.compile(
    r"run/state/(bad_hosts|failure_history|machines|observations|recovery)\.json"
    r"|run/trackers/[0-9a-f]{12,16}(-\d{1,9})?/"
    r"(experiments\.json|start\.json|rank\d{1,9}-[0-9a-f]{16}\.(id|logged))"
    r"|checkpoints/((trainers|outputs)\.json|[0-9a-f]{16}\.(ended|new-run))",
    re.ASCII,
)
# A "cached-" file names a result on its own host's disk.
_OF_THE_LAUNCH = re.compile(
    rf"checkpoints/bucket\.json|{HANDOFF}(?!cached-)[\w-]{{1,99}}", re.ASCII
)


def is_uploaded(name: str) -> bool:
    """Whether the object store keeps this record."""
    return _UPLOADED.fullmatch(name) is not None


def is_relayed(name: str) -> bool:
    """Whether the job's hosts pass this record to each other."""
    return is_uploaded(name) or _OF_THE_LAUNCH.fullmatch(name) is not None


def changes_often(name: str) -> bool:
    """Whether undisturbed training keeps changing this record."""
    return name.endswith((".logged", "/observations.json"))


def portable(name: str, content: bytes) -> bytes:
    """A file's content as other machines get it.  Applying this twice changes nothing more."""
    try:
        if name == OUTPUTS:
            return _without_file_lists(content)
        if name.startswith(TRACKERS) and name.endswith(".id") and content.startswith(b'{"'):
            return _without_strings(content)
    except (*BAD_INPUT, KeyError, AttributeError):
        return b""  # its reader ignores a damaged file, and an empty one
    return content


def _without_file_lists(content: bytes) -> bytes:
    """Output files stay behind.  If they counted as deleted, a finished trainer would run again."""
    outputs = msgspec.json.decode(content)
    for output in outputs["trainers"].values():
        output["entries"] = {}
    return msgspec.json.encode(outputs)


def _without_strings(content: bytes) -> bytes:
    """The copy of a W&B run's configuration has whatever the script has put there."""
    run = json.loads(content)
    for key, value in list(run["config"].items()):
        words = [json.dumps({key: value})]  # only its name can show that a number is a secret
        if _has_string(value) or without_secrets(words) != words:
            del run["config"][key]
    return json.dumps(run).encode()


def _has_string(value: object) -> bool:
    if isinstance(value, dict | list):
        return any(map(_has_string, value.values() if isinstance(value, dict) else value))
    return isinstance(value, str)
