"""Write reference/api.md from the docstrings of the public API: ``python docs/generate_api.py``."""

from __future__ import annotations

import ast
import enum
import importlib
import inspect
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import ftrain

PAGE = Path(__file__).parent / "reference/api.md"
LINE_LENGTH = 100

INTRODUCTION = """\
# API reference

<!-- Generated from docstrings by docs/generate_api.py. Do not edit. -->

Signatures and docstrings of the public Python API. New users start with the
[tutorial](../guide/tutorial.md).

## What is public

The next release keeps these working, or [Upgrading](upgrading.md) has the step to take:

- The names on this page, at these import paths, with the arguments, methods and attributes that it
  describes, except for those that it calls internal.
- The [command line](cli.md), with its exit codes and environment variables.
- The [configuration](configuration.md) keys.
- The documented files and event fields of the [run directory](run_directory.md), the
  [checkpoint format](checkpoint_format.md) and the [metrics](metrics.md).

All other modules, such as those under `ftrain.runtime` and `ftrain.comms`, are internal, and may
change in any release. What a release has stored opens in every later one.
"""

EXPORTS = [name for name in ftrain.__all__ if not name.startswith("_")]
ERRORS = [name for name in EXPORTS if name.endswith("Error")]

# Title: (the pages that explain the section, {module: names}).
SECTIONS = {
    "Training scripts": (
        "[Session](session.md), [Frameworks](frameworks.md) and [Pipelines](pipelines.md)",
        {"ftrain": ["Session", *(name for name in EXPORTS if name not in ("Session", *ERRORS))]},
    ),
    "Testing": (
        "[Verify](restart_check.md#ftrain-verify) and [Adapters](adapters.md#the-conformance-test)",
        {
            "ftrain.testing": [
                *("assert_resumes_exactly", "verify", "VerifyResult", "assert_adapter_conforms")
            ]
        },
    ),
    "Adapters": (
        "[Adapters](adapters.md)",
        {"ftrain.adapters": ["TrainerAdapter", "FunctionAdapter", "Attachment", "Patches"]},
    ),
    "DCP backend": (
        "[Checkpoints](checkpoints.md#the-torchdistributedcheckpoint-backend)",
        {"ftrain.dcp": ["FtrainWriter", "FtrainReader"]},
    ),
    "DeepSpeed checkpoint engine": (
        "[DeepSpeed](deepspeed.md#checkpoint-engine)",
        {"ftrain.deepspeed": ["use", "complete_tags", "verify", "export"]},
    ),
    "Fleet collectives": (
        "[Fleet collectives](fleet.md)",
        {
            "ftrain.fleet": [
                *("run_coordinator", "Fleet"),
                *("all_reduce", "broadcast", "reduce_scatter", "all_gather"),
                *("FleetHandle", "Reduction", "Quantisation", "Scheme"),
                *("synchronise", "Role", "Synchronised", "serve", "Serving", "fetch"),
            ]
        },
    ),
}

# Classes whose other methods are called only by ftrain or torch.
MEMBERS = {
    "Pipeline": ("step", "evaluate", "clip_grad_norm_"),
    "FtrainWriter": (),
    "FtrainReader": ("read_metadata",),
    "Fleet": (
        *("meet", "wait_for_view", "view", "members", "begin_round", "deadline"),
        *("links", "traffic", "leave", "close"),
    ),
    "Quantisation": (),
    "Attachment": ("will_resume", "session", "driver"),
}


def inline(text: str) -> str:
    """reStructuredText's literals and cross-references as Markdown code, on one line."""
    text = re.sub(r":\w+:`~?([^`]+)`", r"`\1`", text).replace("``", "`")
    return " ".join(text.split())


def markdown(docstring: str) -> Iterator[str]:
    """The paragraphs of a Google-style docstring."""
    for block in re.split(r"\n\n(?=\S)|(?<=::)\n\n", docstring):
        title, _, body = block.partition("\n")
        if block.startswith(" "):
            yield f"```python\n{textwrap.dedent(block)}\n```"
        elif title in ("Args:", "Attributes:", "Raises:"):
            items = (item.partition(": ") for item in re.split(r"\n(?=\S)", textwrap.dedent(body)))
            yield title
            yield "\n".join(f"- `{name}`: {inline(text)}" for name, _, text in items)
        elif block != "::":
            yield inline(re.sub(r"::$", ":", block))


def signature(name: str, function: ast.FunctionDef) -> str:
    """The function's signature as written in the source, without ``self``."""
    # Every parameter but self has an annotation, which tells its comma from those inside a type.
    parts = re.split(r", (?=[*/]|\w+: (?!None\b))", ast.unparse(function.args))
    parts = [re.sub(r"^(\w+: [^=]+)=", r"\1 = ", part) for part in parts if part != "self"]
    returns = ""
    if function.returns and function.name != "__init__":
        returns = f" -> {ast.unparse(function.returns)}"
    line = f"{name}({', '.join(parts)}){returns}"
    if len(line) > LINE_LENGTH:
        line = f"{name}(\n" + "".join(f"    {part},\n" for part in parts) + f"){returns}"
    return line


def code(text: str) -> str:
    """A block for a signature, which is not valid Python."""
    return f"```text\n{text}\n```"


def describe_class(name: str, node: ast.ClassDef, kind: type) -> Iterator[str]:
    """The constructor or the fields, the docstring, and the public methods and properties."""
    methods = [member for member in node.body if isinstance(member, ast.FunctionDef)]
    constructor = next((method for method in methods if method.name == "__init__"), None)
    only_ftrain_creates_it = name in ("FleetHandle", "Serving", "Attachment")
    if constructor and not only_ftrain_creates_it:
        yield code(signature(name, constructor))
    elif issubclass(kind, enum.Enum):
        yield code("\n".join(f"{name}.{member.name}" for member in kind))
    elif fields := [ast.unparse(field) for field in node.body if isinstance(field, ast.AnnAssign)]:
        yield code("\n".join(fields))
    yield from markdown(ast.get_docstring(node) or "")
    if constructor:
        yield from markdown(ast.get_docstring(constructor) or "")
    for method in methods:
        docstring = ast.get_docstring(method)
        if method.name.startswith("_") or not docstring:
            continue
        if name in MEMBERS and method.name not in MEMBERS[name]:
            continue
        yield f"#### {name}.{method.name}"
        if isinstance(vars(kind)[method.name], property) and method.returns:
            yield code(f"{method.name}: {ast.unparse(method.returns)}")
        else:
            yield code(signature(method.name, method))
        yield from markdown(docstring)


def describe(module: str, name: str) -> Iterator[str]:
    """The section of one class or function."""
    value: Any = getattr(importlib.import_module(module), name)
    node = ast.parse(inspect.getsource(value)).body[0]
    yield f"### {module}.{name}"
    if isinstance(node, ast.ClassDef):
        yield from describe_class(name, node, value)
    else:
        assert isinstance(node, ast.FunctionDef), name
        yield code(signature(name, node))
        yield from markdown(ast.get_docstring(node) or "")


def error_table() -> str:
    """A row for each exported exception."""
    rows = ["| Error | Derives from | Meaning |", "|---|---|---|"]
    for name in ERRORS:
        error = getattr(ftrain, name)
        bases = ", ".join(f"`{base.__name__}`" for base in error.__bases__)
        rows.append(f"| `ftrain.{name}` | {bases} | {inline(error.__doc__)} |")
    return "\n".join(rows)


def render() -> str:
    """The whole page."""
    contents = ", ".join(
        f"[{title}](#{title.lower().replace(' ', '-')})" for title in (*SECTIONS, "Errors")
    )
    blocks = [INTRODUCTION.strip(), f"Sections: {contents}."]
    for title, (pages, modules) in SECTIONS.items():
        blocks += [f"## {title}", f"See {pages}."]
        for module, names in modules.items():
            for name in names:
                blocks += describe(module, name)
    blocks += ["## Errors", "See [Troubleshooting](troubleshooting.md).", error_table()]
    return "\n\n".join(block for block in blocks if block) + "\n"


if __name__ == "__main__":
    PAGE.write_text(render())
