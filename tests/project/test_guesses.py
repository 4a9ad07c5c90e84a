"""The manual states every rule of runtime/script/guesses.py, and no guess decides anything."""

from __future__ import annotations

import re
from functools import cache

import pytest
from locations import ROOT
from test_tidy import Source

from ftrain.runtime.script import guesses

MODULE = "ftrain.runtime.script.guesses"

# The only files that may use a guess.  Each of them only warns, or words a message.
WARNING = {
    "runtime/extensions/checks/restart/differences.py",
    "runtime/extensions/checks/restart/generators.py",
    "runtime/extensions/checks/restart/lost_values.py",
    "runtime/extensions/pipeline/forward_check.py",
    "runtime/extensions/resize/check.py",
    "runtime/script/flow/bookkeeping.py",
    "runtime/script/flow/by_name.py",
    "runtime/script/flow/liveness.py",
}
# The code that decides what is saved, restored or skipped.
DECIDING = (
    "runtime/state/**/*.py",
    "runtime/step/**/*.py",
    "runtime/extensions/experiment/*.py",
    "runtime/extensions/fast_restart/**/*.py",
    "runtime/extensions/checks/kept_by_name.py",
    "runtime/extensions/checks/unsaved/attributes.py",
)


def comments(part):
    """The comment above each list of ``Rules`` or ``Guesses``, by the list's name."""
    text = (ROOT / "runtime/script/guesses.py").read_text()
    found = {}
    for paragraph in text.split(f"class {part.__name__}:")[1].split("\n\n"):
        comment = " ".join(re.findall(r"^    # (.*)", paragraph, re.MULTILINE))
        found |= dict.fromkeys(
            re.findall(r"^    (\w+)(?::.*)? = ", paragraph, re.MULTILINE), comment
        )
    return {name: found[name] for name in vars(part) if not name.startswith("__")}


@pytest.mark.parametrize("part", [guesses.Rules, guesses.Guesses, guesses.StartGuesses])
def test_every_list_says_what_follows_if_it_is_wrong(part):
    for name, comment in comments(part).items():
        assert "too wide" in comment.lower(), name
        assert "too narrow" in comment.lower(), name


def test_the_manual_states_every_rule():
    for name, comment in comments(guesses.Rules).items():
        cited = re.search(r'Manual: (\w+\.md), "(.+)"\.$', comment)
        assert cited, name
        page = " ".join((ROOT / "docs/reference" / cited[1]).read_text().split())
        assert cited[2] in page, name
        rule = getattr(guesses.Rules, name)
        if isinstance(rule, frozenset):
            unstated = {word for word in rule if not re.search(rf"(?<!\w){word}(?!\w)", page)}
            assert not unstated, name


@cache
def imports_of(path):
    return {name for _, name in Source(path, (ROOT / path).read_text()).imports()}


def files_imported_by(path):
    for name in imports_of(path):
        parts = name.split(".")
        for end in range(2, len(parts) + 1) if parts[0] == "ftrain" else ():
            stem = "/".join(parts[1:end])
            yield from (one for one in (f"{stem}.py", f"{stem}/__init__.py") if exists(one))


@cache
def exists(path):
    return (ROOT / path).is_file()


def files(*patterns):
    return [one.relative_to(ROOT).as_posix() for pattern in patterns for one in ROOT.glob(pattern)]


def test_only_code_that_warns_imports_the_guesses():
    # The whole module would bring both parts.
    giving = {MODULE, f"{MODULE}.Guesses", f"{MODULE}.*"}
    everywhere = files("runtime/**/*.py", "launch/**/*.py")
    assert {path for path in everywhere if imports_of(path) & giving} == WARNING


@pytest.mark.parametrize("pattern", DECIDING)
def test_code_that_decides_reaches_no_guess_through_its_imports(pattern):
    routes = {path: path for path in files(pattern)}
    assert routes
    pending = list(routes)
    for path in pending:
        assert path not in WARNING, routes[path]
        for imported in files_imported_by(path):
            if imported not in routes:
                routes[imported] = f"{routes[path]} -> {imported}"
                pending.append(imported)
