"""Connects Inductor's caches in a rank to the copies that files.py makes.

Ranks that share a cache directory can store different kernels under one key, since tuning depends
on timings and on the first sizes seen.  A restarted rank therefore prefers those that it has used.

``torch.compiler.save_cache_artifacts`` is not used: it leaves out the CPU's libraries, and after a
second call ``load_cache_artifacts`` drops what the first one saved, which would affect the script.
Nor is Dynamo's ``caching_precompile``: it drops the guards on functions, so it can run stale code.
"""

from __future__ import annotations

import itertools
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from ftrain.comms.files.background import FileQueue
from ftrain.comms.files.handoff import Handoff
from ftrain.runtime.base.notices import notice
from ftrain.runtime.base.patching.catalog import COMPILE_CACHES, check, missing
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.base.patching.switches import guarded
from ftrain.runtime.extensions.fast_restart.compiler.files import (
    AUTOTUNED,
    LIBRARY,
    LOAD_MARKER,
    CompiledFiles,
    digest_of,
    install_first_ranks,
)

_patches = Patches(COMPILE_CACHES)


@guarded(COMPILE_CACHES)
def share_compile_caches(handoff: Handoff, rank: int, *, copy: bool = True) -> None:
    """Hook Inductor's caches before a rank's script runs.  There is no I/O until it compiles.

    Without ``copy``, the process only uses the files of ``rank``.
    """

    def wrap(codecache: Any) -> None:
        check([COMPILE_CACHES], notice)
        if not missing(COMPILE_CACHES):
            build_atomically(codecache.CppBuilder)
            _RankCaches(handoff, rank, codecache, copy=copy).wrap_torch()

    _patches.when_imported("torch._inductor.codecache", wrap)


def stop_sharing() -> None:
    """Undo :func:`share_compile_caches`."""
    _patches.close()


def build_atomically(builder_class: Any) -> None:
    """Have the C++ compiler write under another name first.

    Inductor takes any file that exists for complete, so every start after a kill would load the
    truncated library, and fail.
    """

    def build(original: Any, builder: Any) -> None:
        target, output = builder.get_target_file_path(), builder._output
        if not output.endswith(f" {target}"):  # also if this is wrapped twice
            original(builder)
            return
        builder._output = f"{output}.partial"  # Inductor holds a lock for the target
        try:
            original(builder)
        finally:
            builder._output = output
        os.replace(f"{target}.partial", target)

    _patches.wrap(builder_class, "build", build)


class _RankCaches:
    """Installs the rank's files at its first lookup, and copies those that it then uses."""

    def __init__(self, handoff: Handoff, rank: int, codecache: Any, *, copy: bool = True) -> None:
        self._handoff, self._rank, self._codecache = handoff, rank, codecache
        self._copies = copy
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._files: CompiledFiles | None = None  # after that lookup, for the queue's thread only
        self._queue = FileQueue("ftrain-compiled-files")
        self._queued = 0
        self._folders: dict[str, str] = {}  # of each key that was looked up
        self._used: dict[str, int] = {}  # by digest; higher for newer files
        self._autotuned: dict[str, bytes] = {}  # by relative path

    def wrap_torch(self) -> None:
        from torch._inductor.cpu_vec_isa import VecISA
        from torch._inductor.remote_cache import RemoteCacheBackend
        from torch.compiler._cache import CacheArtifactManager

        _patches.wrap(self._codecache.GuardedCache, "iterate_over_candidates", self._candidates)
        _patches.wrap(self._codecache.CppCodeCache, "_load_library", self._load_library)
        _patches.wrap(VecISA, "check_build", self._check_instruction_set)
        _patches.wrap(CacheArtifactManager, "record_artifact", self._record)
        # This is also the base of the backend for local files, whose own name differs by version.
        _patches.wrap(RemoteCacheBackend, "get", self._read_autotuned)

    def _candidates(
        self, original: Any, cache: Any, local: bool, remote: Any, key: str
    ) -> Iterator[Any]:
        """The entries of the FX graph or AOTAutograd cache for a key, the rank's own first."""
        if local and os.getpid() == self._pid:
            self._install()
            self._folders[key] = cache._get_tmp_dir_for_key(key)
        entries = original(cache, local, None, key)
        ordered = sorted(entries, key=lambda one: -self._used.get(digest_of(one[1]), -1))
        return itertools.chain(ordered, original(cache, False, remote, key))

    def _install(self) -> None:
        with self._lock:
            if self._files is not None:
                return
            files, directory = CompiledFiles(self._handoff, self._rank), self._directory()
            if not files.digests and self._rank:
                install_first_ranks(self._handoff, directory)
            files.install(directory)
            for path in [path for path in files.digests if path.endswith(AUTOTUNED)]:
                if (content := files.read(path)) is not None:
                    self._autotuned[path] = content
            self._used = {digest: age for age, digest in enumerate(files.digests.values())}
            self._files = files

    def _read_autotuned(self, original: Any, backend: Any, path: str) -> Any:
        return self._autotuned.get(self._relative(path)) or original(backend, path)

    def _record(self, original: Any, manager: Any, kind: str, key: str, content: Any) -> None:
        """Called by torch for each entry that it has found or made."""
        original(manager, kind, key, content)
        if kind == "autotune":
            from torch._inductor.runtime.autotune_cache import AutotuneCacheArtifact

            self._autotuned[key] = encoded = AutotuneCacheArtifact.encode(content)
            self._copy(key, lambda: encoded)
        elif key in self._folders:
            path = os.path.join(self._folders[key], self._codecache.sha256_hash(content))
            self._copy(self._relative(path), lambda: content)

    def _load_library(self, original: Any, owner: Any, path: str, *rest: Any) -> Any:
        library = original(owner, path, *rest)
        self._copy(self._relative(path), Path(path).read_bytes)
        return library

    def _check_instruction_set(self, original: Any, instruction_set: Any, code: str) -> Any:
        """Inductor builds and loads a test library for each instruction set, once per directory.

        With a warm cache it does neither, so only its builder tells which library that is.
        """
        libraries: set[str] = set()

        def target(get: Any, builder: Any) -> Any:
            libraries.add(path := get(builder))
            return path

        with Patches(COMPILE_CACHES) as patches:
            patches.wrap(self._codecache.CppBuilder, "get_target_file_path", target)
            works = original(instruction_set, code)
        for library in libraries if works else ():
            for path in (library, library.removesuffix(LIBRARY) + LOAD_MARKER):
                self._copy(self._relative(path), Path(path).read_bytes)
        return works

    def _copy(self, path: str, read: Callable[[], bytes]) -> None:
        files = self._files if self._copies else None
        if files is None or os.getpid() != self._pid or path.startswith(os.pardir):
            return
        self._queued = number = self._queued + 1

        @guarded(COMPILE_CACHES)
        def copy() -> None:
            with suppress(OSError):  # the cache directory was removed, or torch writes no marker
                files.add(path, read())
            if number == self._queued:
                files.publish()

        self._queue.submit(copy)

    def _directory(self) -> Path:
        return Path(self._codecache.cache_dir())

    def _relative(self, path: str) -> str:
        return os.path.relpath(path, self._directory())
