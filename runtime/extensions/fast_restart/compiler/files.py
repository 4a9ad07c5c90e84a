"""The files of Inductor's cache directory that a rank has used, as copies for other hosts.

Each rank has a list of them in the run's handoff folder, where a copy is named by its content.
The agent uses this module too, so it imports no torch.
"""

from __future__ import annotations

import functools
import getpass
import hashlib
import platform
import secrets
import tempfile
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from ftrain.comms.environment import variable
from ftrain.comms.files.atomic_file import write_atomically
from ftrain.comms.files.handoff import Handoff

LIBRARY = ".so"
LOAD_MARKER = ".so.load_ok"  # says that the test library of an instruction set can be loaded
AUTOTUNED = ".best_config"
_FILES_MAX = 20_000  # per rank, in case a graph has a new cache key at each start


@dataclass(slots=True)
class _List:
    cpu: str = ""  # for which its libraries were built
    digests: dict[str, str] = field(default_factory=dict)  # by relative path, oldest first


class CompiledFiles:
    """One rank's list, and the copies in it."""

    def __init__(self, handoff: Handoff, rank: int) -> None:
        self._handoff, self._name = handoff, f"compiled-rank{rank}"
        stored = _List()
        with suppress(msgspec.DecodeError):
            stored = msgspec.json.decode(handoff.read(self._name) or b"", type=_List)
        self.digests = {
            path: digest
            for path, digest in stored.digests.items()
            # Libraries are built with -march=native.
            if not path.endswith((LIBRARY, LOAD_MARKER)) or stored.cpu == _cpu()
        }
        self._changed = False

    def read(self, path: str) -> bytes | None:
        """The content of a listed file.  One that is lost leaves the list, to be added again."""
        content = self._handoff.read(f"compiled-{self.digests[path]}")
        if content is None:
            del self.digests[path]
        return content

    def install(self, directory: Path) -> None:
        """Copy the files that a cache directory lacks into it."""
        for path in list(self.digests):
            target = directory / path
            with suppress(OSError):  # torch compiles what is missing
                if not target.exists() and (content := self.read(path)) is not None:
                    target.parent.mkdir(parents=True, exist_ok=True)
                    temporary = target.with_name(f".{secrets.token_hex(8)}")  # torch skips these
                    write_atomically(target, content, temporary)

    def add(self, path: str, content: bytes) -> None:
        """Store a copy, which others find after :meth:`publish`."""
        digest = digest_of(content)
        is_new = self.digests.get(path) != digest and len(self.digests) < _FILES_MAX
        if is_new and self._handoff.write(f"compiled-{digest}", content):
            self.digests[path], self._changed = digest, True

    def publish(self) -> None:
        """Store the list, if it has changed."""
        if self._changed:
            content = msgspec.json.encode(_List(_cpu(), self.digests))
            self._changed = not self._handoff.write(self._name, content)


def install_first_ranks(handoff: Handoff, directory: Path) -> None:
    """For a node or rank without files of its own: most ranks run the same graphs as rank 0."""
    files = CompiledFiles(handoff, 0)
    files.digests = {p: one for p, one in files.digests.items() if not p.endswith(AUTOTUNED)}
    files.install(directory)


def default_cache_directory() -> Path:
    """Where Inductor will have its caches, unless the script chooses another place."""
    if chosen := variable("TORCHINDUCTOR_CACHE_DIR"):
        return Path(chosen)
    return Path(tempfile.gettempdir(), f"torchinductor_{getpass.getuser()}")


def digest_of(content: bytes) -> str:
    """What a list says of a file with this content."""
    return hashlib.sha256(content).hexdigest()


@functools.cache
def _cpu() -> str:
    features = ""
    with suppress(OSError), open("/proc/cpuinfo") as lines:
        features = next((line for line in lines if line.startswith(("flags", "Features"))), "")
    return digest_of(f"{platform.machine()} {platform.libc_ver()} {features}".encode())
