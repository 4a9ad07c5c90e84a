"""Keeps the user's texts, any of which may be a secret, out of what others can read.

Records and messages get a *marker* such as ``hidden:1a2b3c4d`` in place of a text.  Equal texts
have equal markers on any machine, so comparing needs no more.  The texts themselves stay in a
folder of the run directory that only its owner can read.  They are put back only for a terminal,
and nothing is lost with that folder except the wording of messages.
"""

from __future__ import annotations

import hashlib
import os
import re
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from ftrain.comms.files.background import briefly
from ftrain.comms.files.handoff import Handoff

FOLDER = Path("state", "withheld")  # in the run directory
_PREFIX = "hidden:"
_MARKER = re.compile(rf"{_PREFIX}[0-9a-f]{{8}}")
_SETTING = re.compile(r"[-+]?(\d[\d_]*\.?\d*|\.\d+)(e[-+]?\d+)?|true|false|none|null", re.I)
_WHOLE_DIGITS_MAX = 12
_URL_CREDENTIALS = re.compile(r"(?<=://)[^?]*(?=@)|(?<=\?).+", re.DOTALL)

_texts: dict[str, str] = {}  # all that this process knows, by their markers
_unsaved: dict[str, str] = {}
_read: set[Path] = set()


def marker_of(text: str) -> str:
    """The marker for ``text``, unless that is one.  32 bits are too few to determine a key."""
    if _MARKER.fullmatch(text):
        return text
    return _PREFIX + hashlib.sha256(ascii(text).encode()).hexdigest()[:8]


def withhold(text: str) -> str:
    """The marker for ``text``, which :func:`reveal` knows from now on."""
    marker = marker_of(text)
    if marker != text:
        shown = "".join(c if c.isprintable() else ascii(c)[1:-1] for c in text)
        _texts[marker] = _unsaved[marker] = shown
    return marker


def is_plain_value(text: str) -> bool:
    """Whether ``text`` is empty, a truth value or a number.  A long row of digits is no number."""
    is_long = text.isdigit() and len(text) > _WHOLE_DIGITS_MAX
    return not text or (bool(_SETTING.fullmatch(text)) and not is_long)


def withhold_path(path: str) -> str:
    """Keep the beginning of an absolute ``path`` that exists, and withhold each further name.

    A key may begin with a slash too, so only the file system can show that a text is a path.
    """
    names = path.split("/")
    kept = next((n for n in range(len(names), 1, -1) if os.path.lexists("/".join(names[:n]))), 1)
    return "/".join([*names[:kept], *(withhold(n) if _is_name(n) else n for n in names[kept:])])


def comparable_path(path: str) -> str:
    """A form of ``path`` that does not depend on how much of it was withheld."""
    return "/".join(marker_of(name) if _is_name(name) else name for name in path.split("/"))


def _is_name(part: str) -> bool:
    return part not in ("", ".", "..")


def withhold_credentials(place: str) -> str:
    """A URL without its user, password and query, which no message needs; a path as it is."""
    is_url = "://" in place
    return _URL_CREDENTIALS.sub(lambda found: marker_of(found[0]), place) if is_url else place


def reveal(text: str, run_dir: str | os.PathLike[str] = "") -> str:
    """Put back the texts that this process knows, or finds in ``run_dir``.  Never store that."""
    if _PREFIX not in text:
        return text
    if run_dir and not _texts.keys() >= set(_MARKER.findall(text)):
        load_texts(run_dir)
    return _MARKER.sub(lambda found: _texts.get(found[0], found[0]), text)


def reveal_bytes(data: bytes, run_dir: str) -> bytes:
    """:func:`reveal` for a process's output."""
    if _PREFIX.encode() not in data:
        return data
    return reveal(data.decode(errors="surrogateescape"), run_dir).encode(errors="surrogateescape")


def save_texts(run_dir: str | os.PathLike[str]) -> None:
    """Store the texts that were withheld since the last call, if the run directory exists."""
    if _unsaved:
        briefly(partial(_save, Path(run_dir), dict(_unsaved)), None)


def load_texts(run_dir: str | os.PathLike[str]) -> None:
    """Learn the texts of a run, if this user may read them."""
    briefly(partial(_load, Path(run_dir, FOLDER).absolute()), None)


def _save(run_dir: Path, texts: dict[str, str]) -> None:
    with suppress(OSError):
        (run_dir / FOLDER.parent).mkdir(exist_ok=True)
        folder = Handoff(str(run_dir / FOLDER))
        folder.clear_if_untrusted()
        content = msgspec.json.encode(texts, order="sorted")
        if folder.write(hashlib.sha256(content).hexdigest()[:16], content):
            for marker in texts:
                _unsaved.pop(marker, None)


def _load(path: Path) -> None:
    folder = Handoff(str(path))
    for name in folder.names():
        if path / name not in _read and (content := folder.read(name)):
            with suppress(msgspec.DecodeError):
                _texts.update(msgspec.json.decode(content, type=dict[str, str]))
            _read.add(path / name)
