"""The reference pages cover the code, and what the docs point to exists."""

import argparse
import importlib.util
import re

import msgspec
import pytest
import yaml
from locations import ROOT

from ftrain.checkpoint.formats.value_types import BUILDERS
from ftrain.configs.parser.keys import public_tree
from ftrain.configs.schema import FaultConfig, FtrainConfig
from ftrain.launch.cli import commands

PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), ROOT / "benchmarks/README.md"])
PACKAGES = ("checkpoint", "comms", "configs", "launch", "recovery", "runtime", "snapshot")
FOLDERS = "|".join((*PACKAGES, "benchmarks", "docs", "examples", "ftrain", "tests"))
SOURCE_PATH = re.compile(rf"(?<![\w/.-])(?:{FOLDERS})/[\w/.-]*(?:\.[a-z]+\b|/(?=[`\s]))")
CLI = (ROOT / "docs/reference/cli.md").read_text()

every_page = pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))


def flattened(tree, prefix=""):
    for name, value in tree.items():
        if isinstance(value, dict) and value:
            yield from flattened(value, f"{prefix}{name}.")
        else:
            yield prefix + name, value


def test_every_configuration_key_is_documented_with_its_default():
    defaults = msgspec.json.decode(msgspec.json.encode(public_tree(FtrainConfig())))
    defaults["faults"] |= msgspec.json.decode(msgspec.json.encode(FaultConfig(kind="")))
    text = (ROOT / "docs/reference/configuration.md").read_text()
    rows = re.findall(r"^\| `([\w.]+)` \| `([^`]+)` \| \S", text, re.MULTILINE)
    documented = {key: yaml.safe_load(value) for key, value in rows}
    assert documented == dict(flattened(defaults))


def flags_and_subcommands(parser):
    for action in parser._actions:
        yield from action.option_strings
        if isinstance(action, argparse._SubParsersAction):
            for name, subparser in action.choices.items():
                yield name
                yield from flags_and_subcommands(subparser)


@pytest.mark.parametrize("command", commands._COMMANDS)
def test_every_flag_is_documented_under_its_command(command, monkeypatch):
    parsers = []
    monkeypatch.setattr(argparse.ArgumentParser, "print_help", lambda self: parsers.append(self))
    with pytest.raises(SystemExit):
        commands.main([command, "--help"])
    section = CLI.partition(f"\n## ftrain {command}\n")[2].partition("\n## ")[0]
    assert section, f"docs/reference/cli.md has no section for {command}"
    documented = {"-h", "--help", *re.findall(r"[\w-]+", section)}
    assert not set(flags_and_subcommands(parsers[0])) - documented


def test_every_environment_variable_is_documented():
    source = "".join(path.read_text() for name in PACKAGES for path in (ROOT / name).rglob("*.py"))
    assert set(re.findall(r'"(FTRAIN_\w+)"', source)) == set(re.findall(r"`(FTRAIN_\w+)`", CLI))


def names_in_table(page, header, column):
    """The names in backticks in one column of the reference page's table with that header."""
    table = (ROOT / "docs/reference" / page).read_text().split(header)[1].partition("\n\n")[0]
    cells = [row.split("|")[1 + column] for row in table.strip().splitlines()]
    return set(re.findall(r"`([^`]+)`", " ".join(cells)))


def test_every_standard_value_of_the_checkpoint_format_is_documented():
    documented = names_in_table("checkpoint_format.md", "| Name after tag 40 | Parts |", 0)
    assert documented == set(BUILDERS)


def test_the_guide_stays_short():
    """The guide is read in order, so details belong in the reference.  Listings count too."""
    words = {page.name: len(page.read_text().split()) for page in ROOT.glob("docs/guide/*.md")}
    assert 0 < sum(words.values()) < 12_000, words


def prose(page):
    return re.sub(r"```.*?```", "", page.read_text(), flags=re.DOTALL)


def anchors(page):
    headings = re.findall(r"^#+ (.*)", prose(page), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


@every_page
def test_relative_links_resolve(page):
    for path, anchor in re.findall(r"\]\(([^):#]*)(?:#([^)]*))?\)", prose(page)):
        target = page.parent / path if path else page
        assert target.exists(), path
        assert not anchor or anchor in anchors(target), f"{path}#{anchor}"


@every_page
def test_source_paths_exist(page):
    assert not [
        path for path in SOURCE_PATH.findall(page.read_text()) if not (ROOT / path).exists()
    ]


def test_the_manual_and_the_examples_use_no_internal_module():
    """The API page and the upgrade steps name internal packages, in order to say what they are."""
    pages = [ROOT / "README.md", *ROOT.glob("docs/guide/*.md"), *ROOT.glob("docs/reference/*.md")]
    internal = re.compile(rf"\bftrain\.(?:{'|'.join(PACKAGES)})\b[\w.]*")
    found = {
        path.name: set(names)
        for path in (*pages, *ROOT.glob("examples/**/*.py"))
        if (names := internal.findall(path.read_text()))
    }
    packages = {"ftrain.runtime", "ftrain.comms"}
    assert found == {"api.md": packages, "upgrading.md": packages}


@pytest.mark.parametrize(
    "script", sorted(f"docs/{one.name}" for one in ROOT.glob("docs/generate_*"))
)
def test_the_generated_pages_are_current(script):
    # Not by runpy: Python warns if torch's import reads a stack with a module that has no spec.
    spec = importlib.util.spec_from_file_location("generator", ROOT / script)
    generator = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(generator)
    assert generator.PAGE.read_text() == generator.render(), f"run python {script}"


def test_messages_and_examples_point_to_existing_sections():
    files = [path for name in (*PACKAGES, "examples") for path in (ROOT / name).rglob("*.*")]
    source = "".join(one.read_text() for one in files if one.suffix in (".py", ".yaml", ".sbatch"))
    source = re.sub(r"""['"]\n\s*f?['"]""", "", source)  # joins string literals that span lines
    links = re.findall(r'(?:"([\w -]+)" in )?(docs/[\w/]+\.md)(?:#([\w-]+))?', source)
    assert ("Generators", "docs/reference/data.md", "") in links
    for heading, page, anchor in links:
        assert (anchor or heading.lower().replace(" ", "-")) in {"", *anchors(ROOT / page)}, page


def test_every_page_is_listed():
    listed = {
        (index.parent / path).resolve()
        for index in (ROOT / "README.md", ROOT / "docs/README.md", ROOT / "ARCHITECTURE.md")
        for path in re.findall(r"\]\(([^):#]+)\)", prose(index))
    }
    assert not set(ROOT.glob("docs/**/*.md")) - listed
    navigation = re.findall(r": (?!repository/)(\S+\.md)", (ROOT / "docs/site.yml").read_text())
    assert {ROOT / "docs" / page for page in navigation} == set(ROOT.glob("docs/**/*.md"))


def test_every_message_in_troubleshooting_is_in_the_source():
    source = "".join(path.read_text() for name in PACKAGES for path in (ROOT / name).rglob("*.py"))
    source = re.sub(r'"\n\s*f?"', "", source)  # joins string literals that span lines
    first_cells = re.findall(
        r"^\| (`.*?) \|", prose(ROOT / "docs/reference/troubleshooting.md"), re.M
    )
    quotes = re.findall(r"`([^`]+)`", " ".join(first_cells))
    fragments = [fragment.strip() for quote in quotes for fragment in quote.split("…")]
    assert fragments
    assert not [fragment for fragment in fragments if fragment not in source]
