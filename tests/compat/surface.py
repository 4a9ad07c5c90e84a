"""Describes the public surface of the importable ftrain.

``surface.json`` in the newest folder of ``releases/`` is this script's output for that commit::

    PYTHONPATH=CHECKOUT_OF_A_RELEASE python tests/compat/surface.py FOLDER

It has only what the manual of that checkout promises, under the manual's names. The script also
writes ``join_request.hex``, which stays when the next release's surface replaces this one.
"""

from __future__ import annotations

import contextlib
import dataclasses
import importlib
import inspect
import io
import json
import pkgutil
import re
import sys
from pathlib import Path

import msgspec
import yaml

import ftrain
from ftrain.comms import wire
from ftrain.comms.job import JobSpec
from ftrain.configs.schema import FaultConfig, FtrainConfig, LaunchConfig, public_name
from ftrain.launch.cli import main
from ftrain.launch.common.run_files.events import EVENT_TYPES, FaultRecord, StepRecord
from ftrain.launch.common.validation.joining import join_request
from ftrain.recovery.injection.faults import CATALOGUE

ROOT = Path(ftrain.__file__).parent
REFERENCE = ROOT.parent / "docs/reference"
API_PAGE = REFERENCE / "api.md"
EVENT_PAGES = ("run_directory.md", "diagnosis.md", "numerics.md", "reports.md", "faults.md")
PUBLIC_MODULES = tuple(
    f"ftrain{suffix}" for suffix in ("", ".adapters", ".dcp", ".deepspeed", ".fleet", ".testing")
)
CHECKPOINT_COMMANDS = ("list", "show", "verify", "export", "import", "prune", "rollback")
COMMANDS = ("launch", "status", "inject", "report", "doctor", "verify", "explore", "diagnose")
COMMANDS += ("init", "selftest", "notify", "check-site", "save", "stop", "clear-host")
COMMANDS += tuple(f"checkpoints {name}" for name in CHECKPOINT_COMMANDS)


def exports():
    """The public names of each public module."""
    return {name: importlib.import_module(name).__all__ for name in PUBLIC_MODULES}


def documented():
    """Such as ``ftrain.fleet:Fleet`` and ``ftrain.fleet:Fleet.leave``: the API page's headings."""
    found = []
    for level, title in re.findall(r"^(#{3,4}) (\S+)$", API_PAGE.read_text(), re.MULTILINE):
        if level == "###":
            module, _, title = title.rpartition(".")
        found.append(f"{module}:{title}")
    return found


def parameters(function):
    """Such as ``a b= .c=``: ``=`` marks a default, ``.`` a keyword-only parameter."""
    if not (inspect.isroutine(function) and callable(function)):
        return "property"
    prefixes = {"KEYWORD_ONLY": ".", "VAR_POSITIONAL": "*", "VAR_KEYWORD": "**"}
    return " ".join(
        prefixes.get(p.kind.name, "") + p.name + ("" if p.default is p.empty else "=")
        for p in inspect.signature(function).parameters.values()
    )


def signatures():
    """The parameters of each function and method on the API page, and of the constructors there."""
    found = {}
    page = API_PAGE.read_text()
    for name in documented():
        value = pkgutil.resolve_name(name)
        if not inspect.isclass(value):
            found[name] = parameters(value)
        elif dataclasses.is_dataclass(value) or f"```text\n{value.__name__}(" in page:
            found[f"{name}.__init__"] = parameters(value.__init__)
    return found


def output(*arguments):
    shown = io.StringIO()
    with contextlib.redirect_stdout(shown):
        try:
            code = main(arguments)
        except SystemExit as end:
            code = end.code
    assert code == 0, arguments
    return shown.getvalue()


def flags(command):
    rows = re.findall(r"^  (-.*?)(?:  |$)", output(*command.split(), "--help"), re.MULTILINE)
    return sorted({flag for row in rows for flag in re.findall(r"(?:^| )(--?\w[\w-]*)", row)})


def flatten(config):
    found = {}
    for group, values in json.loads(json.dumps(dataclasses.asdict(config))).items():
        if isinstance(values, dict):
            found |= {public_name(f"{group}.{key}"): value for key, value in values.items()}
        else:
            found[group] = values
    return found


def part_for(choice, printed):
    """The group that a choice fills.  A preset sets keys of any group."""
    tree = yaml.safe_load(printed)
    for fault in tree["faults"]["schedule"]:
        fault["kind"] = public_name(fault["kind"])
    group = choice.split("=")[0]
    if group != "preset":
        return tree[group]
    groups = {name: keys for name, keys in tree.items() if isinstance(keys, dict)}
    return {f"{name}.{key}": value for name, keys in groups.items() for key, value in keys.items()}


def chosen(choice):
    """The resolved config group after a choice such as ``diloco=async``."""
    fleet = ["--replica-groups", "2", "--run-id", "x"] if choice == "store=etcd" else []
    return part_for(choice, output("launch", "--cfg", "job", *fleet, choice))


def changed_by(choice):
    defaults = part_for(choice, output("launch", "--cfg", "job"))
    return {key: new for key, new in chosen(choice).items() if new != defaults[key]}


def json_fields(schema, definitions, path=""):
    """Such as ``data.step:integer``, for each value that a JSON schema describes."""
    if "$ref" in schema:
        schema = definitions[schema["$ref"].rpartition("/")[2]]
    inner = [(path, one) for one in schema.get("anyOf", ())]
    inner += [(f"{path}.{name}", one) for name, one in schema.get("properties", {}).items()]
    inner += [(f"{path}[{n}]", one) for n, one in enumerate(schema.get("prefixItems", ()))]
    inner += [(f"{path}[]", schema[k]) for k in ("items", "additionalProperties") if schema.get(k)]
    for inner_path, one in inner:
        yield from json_fields(one, definitions, inner_path)
    if not inner:
        kind = schema.get("type", "any")
        if "enum" in schema:
            kind = "string" if isinstance(schema["enum"][0], str) else "integer"
        yield f"{path.removeprefix('.')}:{kind}"


def events():
    """The fields of each kind of record in a run directory's logs."""
    records = EVENT_TYPES | {"step": StepRecord, "fault_begin": FaultRecord}
    schemas, definitions = msgspec.json.schema_components(records.values())
    return {
        kind: " ".join(json_fields(schema, definitions))
        for kind, schema in zip(records, schemas, strict=True)
    }


def documented_events():
    """As :func:`events`, without the kinds and fields whose names the manual does not have."""
    pages = "".join((REFERENCE / name).read_text() for name in EVENT_PAGES)
    words = set(re.findall(r"\w+", " ".join(re.findall(r"`([^`\n]+)`", pages))))

    def is_documented(field):
        return words.issuperset(re.findall(r"[a-z]\w*", field.partition(":")[0]))

    return {
        kind: " ".join(filter(is_documented, fields.split()))
        for kind, fields in events().items()
        if kind in words | {"step"}
    }


def listed(page, heading):
    """The names in the first column of the tables from a heading to the next one of its level."""
    section = (REFERENCE / page).read_text().partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    cells = re.findall(r"^\| (\d+|`[^|]+) \|", section, re.MULTILINE)
    assert cells, (page, heading)
    return sorted({name for cell in cells for name in re.findall(r"`([^`]+)`", cell) or [cell]})


def tables():
    """What only the manual lists.  Other tests compare those tables with the code."""
    metrics = re.findall(r"^\| `(ftrain_\w+)", (REFERENCE / "metrics.md").read_text(), re.MULTILINE)
    return {
        "exit codes": " ".join(listed("cli.md", "Exit codes")),
        "variables": " ".join(listed("cli.md", "Environment variables")),
        "metrics": " ".join(metrics),
    }


def join_message():
    """In hexadecimal, the message with which a host asks to join a job."""
    launch = LaunchConfig(nnodes=2, node_rank=1, host="127.0.0.1")
    return wire.encode(join_request(job_with(FtrainConfig(launch=launch)))).hex()


def job_with(config):
    return JobSpec(
        run_id="r",
        secret="00",
        run_dir="run",
        config=config,
        argv=("train.py",),
        module=False,
        script_digest="0" * 32,
        coordinator="127.0.0.1:1",
        front_pid=1,
    )


def error_types():
    return {
        name: f"{kind.exit_code} " + " ".join(base.__name__ for base in kind.__bases__)
        for name, kind in vars(ftrain).items()
        if inspect.isclass(kind) and issubclass(kind, ftrain.FtrainError)
    }


def describe():
    choices = sorted(f"{p.parent.name}={p.stem}" for p in ROOT.glob("configs/*/*.yaml"))
    return {
        "exports": {name: " ".join(names) for name, names in exports().items()},
        "signatures": signatures(),
        "flags": {command: " ".join(flags(command)) for command in COMMANDS},
        "config": flatten(FtrainConfig()),
        "choices": choices,
        "chosen": {choice: changed_by(choice) for choice in choices},
        "errors": error_types(),
        "faults": {public_name(kind): spec.target.value for kind, spec in CATALOGUE.items()},
        "fault_keys": flatten(FaultConfig(kind="")),
        "events": documented_events(),
        "tables": tables(),
    }


if __name__ == "__main__":
    Path(sys.argv[1], "surface.json").write_text(json.dumps(describe(), indent=1) + "\n")
    Path(sys.argv[1], "join_request.hex").write_text(join_message() + "\n")
