"""While a node has no ranks, it fetches the files that any rank would need at its start."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from ftrain.comms.files.background import off_loop
from ftrain.comms.files.handoff import SPARE_POLL_S, run_handoff
from ftrain.comms.timers import sleep_aligned
from ftrain.configs.schema import FtrainConfig
from ftrain.runtime.extensions.fast_restart.cache.places import announced_results
from ftrain.runtime.extensions.fast_restart.compiler.files import (
    default_cache_directory,
    install_first_ranks,
)

_CHUNK_BYTES = 1024 * 1024


async def fetch_while_idle(config: FtrainConfig, has_had_ranks: Callable[[], bool]) -> None:
    """Copy compiled kernels to this host, and read cached results into its page cache."""
    read: set[Path] = set()

    def fetch() -> None:
        with suppress(OSError, KeyError):  # the latter: this user has no name
            install_first_ranks(run_handoff(config), default_cache_directory())
        for path in set(announced_results(config)) - read:
            read.add(path)
            with suppress(OSError), path.open("rb", buffering=0) as file:
                while file.read(_CHUNK_BYTES) and not has_had_ranks():
                    pass

    await asyncio.sleep(SPARE_POLL_S)
    while not has_had_ranks():
        await off_loop(fetch)
        await sleep_aligned(SPARE_POLL_S)
