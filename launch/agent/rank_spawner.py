"""Starts the ranks of a watched job as new processes, as torchrun does: without a fork server."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import replace

from ftrain.comms.environment import (
    CONTEXT_VARIABLE,
    WATCH_VARIABLE,
    RankContext,
    decode_context,
    encode_context,
    inherited_environment,
)
from ftrain.comms.errors import FtrainError
from ftrain.comms.job import JobSpec
from ftrain.comms.transport.addresses import format_address, listen_tcp
from ftrain.comms.transport.local import close_all
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.agent.reaper import Reaper
from ftrain.launch.common.checkpoints.own_checkpoints import resume_arguments
from ftrain.launch.common.processes.command_channel import LOCAL_RANK, with_startup
from ftrain.launch.worker.messages import (
    FDS_PER_RANK,
    Forked,
    ForkRequest,
    RankSpec,
    StoreRequest,
    StoreServed,
)

NO_PYTHON = "ftrain.launch.worker.execute"


class RankSpawner:
    """Takes the place of :class:`ForkServerClient`, and has its callbacks."""

    pid = 0
    forking = False
    ready = True

    def __init__(
        self,
        job: JobSpec,
        reaper: Reaper,
        *,
        on_forked: Callable[[Forked], None],
        on_failed: Callable[[str], None],
        on_store: Callable[[StoreServed], None],
    ) -> None:
        self._job = job
        self._reaper = reaper
        self._on_forked = on_forked
        self._on_failed = on_failed
        self._on_store = on_store

    def fork(self, request: ForkRequest, fds: Sequence[int]) -> None:
        """Start the ranks, and close their descriptors ``fds``."""
        loop = asyncio.get_running_loop()
        try:
            for index, spec in enumerate(request.ranks):
                pid = self._start_rank(request, spec, *fds[FDS_PER_RANK * index :][:FDS_PER_RANK])
                # The state machine that has asked for the ranks is still at work.
                started = Forked(request.epoch, spec.rank, pid, time.monotonic_ns())
                loop.call_soon(self._on_forked, started)
        except OSError as error:
            loop.call_soon(self._on_failed, f"{error.filename or 'a rank'}: {error.strerror}")
        finally:
            close_all(fds)

    def post(self, request: StoreRequest) -> None:
        """Start a TCPStore.  Its port is open at once, so ranks may connect while it imports."""
        try:
            with closing(listen_tcp(format_address(request.bind, 0))) as listener:
                fd = listener.fileno()
                pid = self._reaper.start(
                    "ftrain.launch.worker.tcp_store",
                    [str(fd)],
                    None,
                    environment=inherited_environment(),
                    pass_fds=[fd],
                )
                served = StoreServed(pid, listener.getsockname()[1])
        except (FtrainError, OSError) as error:
            served = StoreServed(0, 0, f"the store's process can't start: {error}")
        self._on_store(served)

    def _start_rank(
        self, request: ForkRequest, spec: RankSpec, stdout: int, stderr: int, page_fd: int
    ) -> int:
        environment = {**inherited_environment(), **request.environment, **spec.environment}
        context = decode_context(environment.pop(CONTEXT_VARIABLE))
        context = replace(context, config=self._own_paths(context), telemetry_fd=page_fd)
        environment = with_startup(self._as_torchrun(environment))
        environment[WATCH_VARIABLE] = encode_context(context)
        words = self._command(context, environment["LOCAL_RANK"])
        return self._reaper.start_rank(words, environment, stdout, stderr, pass_fds=[page_fd])

    def _command(self, context: RankContext, local_rank: str) -> list[str]:
        job = self._job
        launch = job.config.launch
        program, *arguments = job.argv
        arguments = [word.replace(LOCAL_RANK, local_rank) for word in arguments]
        if (checkpoint := context.formation.own_checkpoint) is not None:
            arguments += resume_arguments(launch, checkpoint)
        # Only a Python process of ftrain's can bind a rank, before it executes the program.
        if program == NO_PYTHON and not launch.numa_binding:
            return arguments
        return [sys.executable, "-u", *(["-m"] if job.module else []), program, *arguments]

    def _as_torchrun(self, environment: dict[str, str]) -> dict[str, str]:
        """``environment`` with torchrun's defaults in place of ftrain's."""
        launch = self._job.config.launch
        own = inherited_environment()
        defaults = {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "1"}
        if self._job.local_world * max(1, launch.local_nodes) > 1:
            defaults["OMP_NUM_THREADS"] = "1"
        if not launch.threads_per_rank:
            del environment["OMP_NUM_THREADS"]
            environment |= {name: own[name] for name in own.keys() & {"OMP_NUM_THREADS"}}
        return defaults | environment

    def _own_paths(self, context: RankContext) -> FtrainConfig:
        """Without a setting of the user's, a Session finds its directory as under torchrun."""
        config = context.config
        if config.checkpoint.dir != os.path.join(context.run_dir, "checkpoints"):
            return config
        return replace(config, checkpoint=replace(config.checkpoint, dir=""))

    def start(self) -> None:
        """There is no server to start."""

    def kill(self) -> None:
        """There is no server to kill."""

    def close(self) -> None:
        """There is no server to let go of."""

    def call_off(self) -> None:
        """Each request is answered at once, so none can be cancelled."""

    def interrupt_late_imports(self) -> None:
        """Nothing is imported ahead of the ranks."""
