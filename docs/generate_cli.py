"""Write reference/cli.md's tables of flags from the parsers: ``python docs/generate_cli.py``."""

from __future__ import annotations

import argparse
import re
from contextlib import suppress
from pathlib import Path
from unittest import mock

from ftrain.launch.cli import commands

PAGE = Path(__file__).parent / "reference/cli.md"

_BLOCK = re.compile(r"(<!-- flags: ([\w-]+) -->\n).*?(<!-- end -->)", re.DOTALL)
# What a help text has in backticks, or needs them around: paths, flags, keys and placeholders.
_CODE = re.compile(
    r"`[^`]+`|[\w./-]*<[\w ]+>[\w/]*|\./[\w./-]+|(?<![\w-])--[\w-]+|\{\w+\}|\w+\[\w+\]"
    r"|\b[A-Za-z]{2,}(?:[._=]\w+)+"
)


def _parser(command: str) -> argparse.ArgumentParser:
    """A command builds its parser only when it runs, so ask it for help."""
    parsers: list[argparse.ArgumentParser] = []
    patch = mock.patch.object(argparse.ArgumentParser, "print_help", lambda p: parsers.append(p))
    with patch, suppress(SystemExit):
        commands.main([command, "--help"])
    return parsers[0]


def _cell(text: str) -> str:
    text = _CODE.sub(lambda code: f"`{code[0].strip('`')}`", text)
    return text[0].upper() + text[1:]


def _flags(parser: argparse.ArgumentParser) -> list[tuple[str, str]]:
    """Read from the actions: argparse's own formatting depends on the terminal and on Python."""
    rows = []
    for action in parser._actions:
        if not action.option_strings or action.dest == "help" or action.help == argparse.SUPPRESS:
            continue
        assert action.help, f"{parser.prog} {action.option_strings[-1]} has no help"
        names = "`, `".join(action.option_strings)
        if action.nargs != 0:
            choices = action.choices and "{" + ",".join(action.choices) + "}"
            names += f" {action.metavar or choices or action.dest.upper()}"
        rows.append((f"`{names}`", _cell(action.help) + " (required)" * action.required))
    return rows


def _subcommands(parsers: dict[str, argparse.ArgumentParser]) -> list[tuple[str, str]]:
    """The flags that several subcommands share, then each subcommand with its own."""
    flags = {name: _flags(parser) for name, parser in parsers.items()}
    users = {row: [n for n in flags if row in flags[n]] for own in flags.values() for row in own}
    shared = {row: names for row, names in users.items() if len(names) > 1}
    rows = []
    for (flag, text), names in shared.items():
        where = "every subcommand" if names == list(parsers) else f"`{'`, `'.join(names)}`"
        rows.append((flag, f"{text} ({where})"))
    for name, parser in parsers.items():
        operands = " ".join(str(a.metavar) for a in parser._actions if not a.option_strings)
        rows.append((f"**`{name} {operands}`**", _cell(str(parser.description).rstrip("."))))
        rows += [row for row in flags[name] if row not in shared]
    return rows


def _table(command: str) -> str:
    parser = _parser(command)
    rows = _flags(parser)
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            rows += _subcommands(action.choices)
    return "| Argument | Meaning |\n|---|---|\n" + "".join(f"| {a} | {b} |\n" for a, b in rows)


def render() -> str:
    """The page, with a current table between each pair of markers."""
    return _BLOCK.sub(lambda block: f"{block[1]}\n{_table(block[2])}\n{block[3]}", PAGE.read_text())


if __name__ == "__main__":
    PAGE.write_text(render())
