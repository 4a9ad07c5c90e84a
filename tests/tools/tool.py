"""What run.py needs to know about a training tool. Each tool_*.py defines a list ``TOOLS``."""

import json
from dataclasses import dataclass, field

STEPS = 8  # that each tool is told to train
# For a PlainTool, whose run has to be long enough for diagnosis:
NODES = 3  # with one rank each
PLAIN_STEPS = 384
SAVE_STEPS = 48


@dataclass(frozen=True)
class Tool:
    """Its commands run in a folder that has the files of inputs.py, and write to ``out``."""

    name: str
    requirements: tuple[str, ...]  # resolved together with ftrain
    command: str  # as the tool's users type it
    gpus: int = 2  # that the command uses
    torch: str = "2.14.1"  # the newest that most tools accept
    files: dict[str, str] = field(default_factory=dict)  # written beforehand
    prepare: str = ""  # a script in this folder that writes further inputs
    variables: dict[str, str] = field(default_factory=dict)
    environment: str = ""  # the name of a tool whose environment it shares
    attached: str = ""  # the arguments of `ftrain launch`, unless they are `--attach COMMAND`
    weights: str = "*.safetensors"  # the files that must be equal, byte for byte
    # Logs with a JSON object in each line, by file name: the fields that must be equal.
    # Lines that have none of them are left out.
    json_logs: dict[str, tuple[str, ...]] = field(default_factory=dict)
    # Other logs, by file name: a regular expression whose distinct matches must be equal.
    text_logs: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class PlainTool(Tool):
    """A trainer that ftrain has no adapter for. It runs without --attach, as plain.py describes."""

    launch: str  # the arguments of `ftrain launch`
    resumed: str  # a regular expression for what it prints when it loads its checkpoint


def as_yaml(**settings):
    return "".join(f"{key}: {json.dumps(value)}\n" for key, value in settings.items())


def json_lines(path):
    return [json.loads(line) for line in path.read_text().splitlines()]
