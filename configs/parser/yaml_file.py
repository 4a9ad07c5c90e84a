"""Reads one config file, within limits, and remembers the line of every key.

Scalars stay text until the schema gives them a type. YAML's own guesses would turn ``off`` into
false, ``007`` into 7 and ``1:3`` into 63.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NoReturn

import yaml

from ftrain.comms.errors import ConfigError
from ftrain.configs.parser.keys import join_key

FILE_BYTES_MAX = 256 * 1024
DEPTH_MAX = 16
VALUES_MAX = 10_000  # with aliases expanded
VALUE_CHARACTERS_MAX = 4096

_TAG = "tag:yaml.org,2002:"
_PACKAGE = re.compile(r"#\s*@package\s+(\S+)")


@dataclass(frozen=True, slots=True)
class Document:
    """The contents of a config file, or of a mapping that stands for one."""

    name: str
    tree: dict[str, Any]
    lines: dict[str, int] = field(default_factory=dict)  # by key
    package: str | None = None  # from a "# @package" header

    def where(self, key: str) -> str:
        """``file:line`` of a key."""
        return f"{self.name}:{self.lines[key]}" if key in self.lines else self.name


def read_document(path: Path) -> Document:
    """Parse a config file; raises ConfigError with the file and the line."""
    try:
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise ConfigError(f"{path} can't be read: {error.strerror}") from None
    if len(data) > FILE_BYTES_MAX:
        raise ConfigError(f"{path} is over {FILE_BYTES_MAX // 1024} KiB, the limit for a config")
    try:
        reader = _Reader(path, data)
    except yaml.reader.ReaderError as error:
        before = data[: error.position].decode(error.encoding)
        line = len(f"{before}?".splitlines())
        raise ConfigError(
            f"{path}:{line}: not valid {error.encoding.upper()}: save the file as UTF-8"
        ) from None
    text = reader.text
    try:
        root = reader.get_single_node()
    except yaml.MarkedYAMLError as error:
        raise _syntax_error(path, text, error) from None
    tree = None if root is None else reader.value(root, "", 0)
    if not isinstance(tree, dict | None):
        raise ConfigError(f"{path}:1: a config consists of `key: value` lines, with the space")
    header = _PACKAGE.search(text if root is None else text[: root.start_mark.index])
    return Document(str(path), tree or {}, reader.lines, header[1] if header else None)


def _syntax_error(path: Path, text: str, error: yaml.MarkedYAMLError) -> ConfigError:
    mark, start = error.problem_mark, error.context_mark
    assert mark is not None
    problem = f"invalid YAML: {error.problem}"
    if text[mark.index : mark.index + 1] == "\t":
        problem = "YAML allows no tab here: use spaces"
    elif start is not None:
        problem += f" ({error.context} from line {start.line + 1})"
    return ConfigError(f"{path}:{mark.line + 1}: {problem}")


class _Reader(yaml.SafeLoader):
    def __init__(self, path: Path, data: bytes) -> None:
        self.text = ""
        self.lines: dict[str, int] = {}
        self._path = path
        self._depth = self._nodes = self._values = 0
        super().__init__(data)

    def check_printable(self, data: str) -> None:
        """PyYAML calls this with the whole text, once it has decoded the bytes."""
        self.text += data
        for number, line in enumerate(data.splitlines(keepends=True), 1):
            where = f"{self._path}:{number}"
            if self.NON_PRINTABLE.search(line):
                raise ConfigError(
                    f"{where}: remove the control character on this line, or save the file as UTF-8"
                )
            if re.match(r"\ufeff?[ -]*(?:\w+: *)?\xa0", line):
                raise ConfigError(f"{where}: replace the non-breaking space with an ordinary one")

    def compose_node(self, parent: yaml.Node | None, index: Any) -> Any:
        self._nodes += 1
        if parent is not None:
            self._check_limits(parent, self._depth, self._nodes // 2)  # keys are nodes too
        self._depth += 1
        node = super().compose_node(parent, index)
        self._depth -= 1
        return node

    def value(self, node: yaml.Node, key: str, depth: int) -> Any:
        self._values += 1
        self._check_limits(node, depth, self._values)
        self.lines.setdefault(key, node.start_mark.line + 1)
        if not re.fullmatch(rf"{_TAG}\w+", node.tag):
            self._fail(node, f"the YAML tag {node.tag} is not supported: write a plain value")
        if isinstance(node, yaml.MappingNode):
            return self._mapping(node, key, depth + 1)
        if isinstance(node, yaml.SequenceNode):
            return [self.value(item, f"{key}[{i}]", depth + 1) for i, item in enumerate(node.value)]
        return None if node.tag == f"{_TAG}null" else self._text(node)

    def _mapping(self, node: yaml.Node, key: str, depth: int) -> dict[str, Any]:
        own: dict[str, Any] = {}
        inherited: dict[str, Any] = {}
        for name_node, value_node in node.value:
            if name_node.tag == f"{_TAG}merge":
                bases = self.value(value_node, key, depth)
                for base in bases if isinstance(bases, list) else [bases]:
                    if not isinstance(base, dict):
                        self._fail(name_node, "<< needs a mapping or a list of mappings")
                    inherited = base | inherited
                continue
            if not isinstance(name_node, yaml.ScalarNode):
                self._fail(name_node, "a key must be text")
            name = self._text(name_node)
            inner = join_key(key, name)
            if name in own:
                first = self.lines[inner]
                self._fail(name_node, f"duplicate key '{inner}', first on line {first}: keep one")
            self.lines[inner] = name_node.start_mark.line + 1
            own[name] = self.value(value_node, inner, depth)
        return inherited | own

    def _text(self, node: yaml.Node) -> str:
        text: str = node.value
        if len(text) > VALUE_CHARACTERS_MAX:
            self._fail(node, f"a value is over the limit of {VALUE_CHARACTERS_MAX} characters")
        if re.fullmatch("[“„‘].*[”“’]", text) and not getattr(node, "style", None):
            self._fail(node, f"{text} has typographic quotes: use straight ones")
        return text

    def _check_limits(self, node: yaml.Node, depth: int, values: int) -> None:
        if depth > DEPTH_MAX:
            self._fail(node, f"the nesting is over the limit of {DEPTH_MAX} levels")
        if values > VALUES_MAX:
            self._fail(node, f"the file is over the limit of {VALUES_MAX} values, aliases included")

    def _fail(self, node: yaml.Node, problem: str) -> NoReturn:
        raise ConfigError(f"{self._path}:{node.start_mark.line + 1}: {problem}")
