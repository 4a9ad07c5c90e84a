"""Describes the public surface of the importable ftrain.

``releases/COMMIT/surface.json`` is this script's output for that commit::

    PYTHONPATH=CHECKOUT_OF_A_RELEASE python tests/compat/surface.py > surface.json
"""

from __future__ import annotations

import ast
import contextlib
import dataclasses
import importlib
import inspect
import io
import json
import re
from pathlib import Path

import msgspec
import yaml

import ftrain
from ftrain.comms import errors, wire
from ftrain.comms.job import JobSpec
from ftrain.configs.schema import FaultConfig, FtrainConfig, LaunchConfig
from ftrain.launch.cli import main
from ftrain.launch.common.events import EVENT_TYPES, FaultRecord, StepRecord
from ftrain.launch.common.joining import join_request
from ftrain.recovery.injection.faults import CATALOGUE

ROOT = Path(ftrain.__file__).parent
PACKAGES = ("launch", "runtime", "recovery", "snapshot", "checkpoint", "comms", "configs")
# The manual teaches these modules, so their signatures are pinned as well as their names.
DOCUMENTED = (
    "testing",
    "adapters",
    "runtime.base.attempts:attempt",
    "runtime.extensions.fast_restart.cache.cached:cached",
    "runtime.step.monitor.allow_idle",
    "runtime.state.kept:keep",
    "runtime.session",
    "runtime.integrations.attach",
    "runtime.extensions.pipeline.module",
    "runtime.extensions.replicas.identity",
    "runtime.dcp",
    "runtime.deepspeed",
    "comms.fleet.shared_state",
    "comms.fleet.fleet",
    "comms.fleet.collectives",
    "comms.fleet.operations:FleetHandle",
    "comms.store.etcd",
    "comms.store.etcd.options",
    "comms.store.base",
    "comms.store.files",
    "comms.collectives.quantise",
    "comms.collectives.work",
    "comms.collectives.arithmetic",
    "comms.collectives.ring",
    "launch.cli",
    "launch.torchrun_plugin",
)
EXPORTING = ("", ".testing", ".adapters", ".launch.cli", ".runtime.deepspeed")
CHECKPOINT_COMMANDS = ("list", "show", "verify", "export", "import", "prune", "rollback")
COMMANDS = ("launch", "status", "inject", "report", "doctor", "verify", "explore", "diagnose")
COMMANDS += ("init", "selftest", "notify")
COMMANDS += tuple(f"checkpoints {name}" for name in CHECKPOINT_COMMANDS)


def modules():
    """Every module, with the public classes and functions that it defines."""
    found = {}
    paths = [path for name in PACKAGES for path in (ROOT / name).rglob("*.py")]
    for path in sorted([*paths, ROOT / "testing.py", ROOT / "adapters.py"]):
        name = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
        kinds = (ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)
        defined = [n.name for n in ast.parse(path.read_text()).body if isinstance(n, kinds)]
        found[name] = " ".join(n for n in defined if not n.startswith("_"))
    return found


def exports():
    """What users import from packages, wherever it is defined."""
    names = [f"ftrain{suffix}" for suffix in EXPORTING]
    found = {name: importlib.import_module(name).__all__ for name in names}
    return found | {"ftrain.comms.store.etcd": ["EtcdOptions", "open_etcd"]}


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
    found, names, exported = {}, modules(), exports()
    for module, *only in (entry.split(":") for entry in DOCUMENTED):
        for name in only or sorted({*names[module].split(), *exported.get(f"ftrain.{module}", ())}):
            value = getattr(importlib.import_module(f"ftrain.{module}"), name)
            if not inspect.isclass(value):
                found[f"{module}:{name}"] = parameters(value)
                continue
            for key in vars(value):
                member = getattr(value, key, None)
                public = key == "__init__" or not key.startswith("_")
                if public and (inspect.isroutine(member) or isinstance(member, property)):
                    found[f"{module}:{name}.{key}"] = parameters(member)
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
            found |= {f"{group}.{key}": value for key, value in values.items()}
        else:
            found[group] = values
    return found


def chosen(choice):
    """The resolved config group after a choice such as ``diloco=async``."""
    fleet = ["--replica-groups", "2", "--run-id", "x"] if choice == "store=etcd" else []
    return yaml.safe_load(output("launch", "--cfg", "job", *fleet, choice))[choice.split("=")[0]]


def changed_by(choice):
    defaults = yaml.safe_load(output("launch", "--cfg", "job"))[choice.split("=")[0]]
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
        for name, kind in vars(errors).items()
        if inspect.isclass(kind)
    }


if __name__ == "__main__":
    choices = sorted(f"{p.parent.name}={p.stem}" for p in ROOT.glob("configs/*/*.yaml"))
    surface = {
        "modules": modules(),
        "exports": {name: " ".join(names) for name, names in exports().items()},
        "signatures": signatures(),
        "flags": {command: " ".join(flags(command)) for command in COMMANDS},
        "config": flatten(FtrainConfig()),
        "choices": choices,
        "chosen": {choice: changed_by(choice) for choice in choices},
        "errors": error_types(),
        "faults": {kind: spec.target.value for kind, spec in CATALOGUE.items()},
        "fault_keys": flatten(FaultConfig(kind="")),
        "events": events(),
        "join_request": join_message(),
    }
    print(json.dumps(surface, indent=1))
