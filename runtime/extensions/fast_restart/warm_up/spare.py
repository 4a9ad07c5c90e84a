"""One process of a warm spare: runs the script alone for a few discarded updates, and cleans up."""

from __future__ import annotations

import faulthandler
import gc
import math
import os
import sys
import threading
import time
import traceback
import weakref
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, NoReturn

import torch
from torch._C._distributed_c10d import TCPStore

from ftrain.checkpoint.device import release_cached_memory
from ftrain.comms.environment import RankContext, rank_environment
from ftrain.comms.files.handoff import launch_handoff, run_handoff
from ftrain.runtime.base import rank_process
from ftrain.runtime.base.patching.catalog import IN_PLACE, WARM_SPARES, check
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.extensions.fast_restart.compiler.caches import (
    share_compile_caches,
    stop_sharing,
)
from ftrain.runtime.extensions.fast_restart.in_place.rank import install
from ftrain.runtime.extensions.fast_restart.warm_up.files import PrivateFiles, wrap_when_imported
from ftrain.runtime.extensions.fast_restart.warm_up.libraries import Libraries, live_meshes
from ftrain.runtime.extensions.fast_restart.warm_up.own_code import OwnCode
from ftrain.runtime.state.models.compiled_shapes import HANDOFF_NAME, SHAPES
from ftrain.runtime.state.run_state import RunState
from ftrain.runtime.state.tensors.sharding import local_part
from ftrain.runtime.state.user.kept import KEPT

_LEAVE_S = 120.0  # for the script's `finally` blocks
_THREAD_EXIT_S = 5.0
_PROBE_BYTES = 4 * 1024 * 1024
_PROBE_TIMEOUT = timedelta(seconds=10)


class WarmUpOver(BaseException):
    """Leaves the script after its discarded updates."""


class WarmSpare:
    """Any obstacle is reported through ``launcher.restart``, and the agent ends the process."""

    def __init__(self, context: RankContext, launcher: rank_process.Launcher) -> None:
        self._context, self._launcher, self._pid = context, launcher, os.getpid()
        check([IN_PLACE, WARM_SPARES], self._refuse)
        rank_process.set_launcher(launcher)
        self.code = OwnCode()
        self.compilations = 0  # in the newest run
        self._bytes_per_s = _link_speed(context)
        self._libraries = Libraries(self.code.owns)
        self._parameters: list[weakref.ref[torch.Tensor]] = []
        self._state_bytes = 0
        self._ended_s = 0.0
        self._sizes = self._running_sizes()
        SHAPES.load(self._sizes)
        SHAPES.keep_for_next_session()

    @property
    def fetch_s(self) -> float:
        """How long the state would take to come from another node."""
        return self._state_bytes / self._bytes_per_s if self._bytes_per_s else math.inf

    def run(self, script: Callable[[], None]) -> float:
        """Returns the seconds from the script's start to the end of its discarded updates."""
        context, before = self._context, _compilations()
        began_s, self._ended_s = time.monotonic(), 0.0
        with Patches(WARM_SPARES) as patches:
            rank = install(context, self._launcher)
            patches.callback(rank.close)
            patches.callback(stop_sharing)
            share_compile_caches(run_handoff(context.config), rank_environment().rank, copy=False)
            self.code.install(patches)
            self._libraries.watch(patches, rank.during_set_up)
            self._refuse_trackers(patches)
            files = PrivateFiles(patches, os.path.dirname(self._launcher.error_file), self._refuse)
            rank.after_warm_up = partial(self._end, files)
            self._run_to_its_end(script)
            self.compilations = _compilations() - before
            self._clean_up()
        self._require_freed()
        faulthandler.cancel_dump_traceback_later()
        return self._ended_s - began_s

    def is_outdated(self) -> bool:
        """Whether the running ranks have traced again since, because their sizes have changed."""
        before, self._sizes = self._sizes, self._running_sizes()
        return self._sizes != before and SHAPES.contradicts(self._sizes)

    def _running_sizes(self) -> bytes:
        return launch_handoff(self._context.config).read(HANDOFF_NAME) or b""

    def _run_to_its_end(self, script: Callable[[], None]) -> None:
        try:
            script()
        except BaseException as error:  # the script's root; its cleanup may raise anything
            if not self._ended_s:
                traceback.print_exception(error)
                self._refuse(f"it raises {traceback.format_exception_only(error)[0].strip()}")
        if not self._ended_s:
            self._refuse("it ends before its first update")
        if library := self._libraries.keeps_rank:
            self._refuse(f"{library} asks for its rank, and may remember it")

    def _end(self, files: PrivateFiles, run: RunState) -> NoReturn:
        if not run.updates:
            self._refuse("its loop ends before its first update")
        parameters = list(run.training.named_parameters().values())
        states = (one.state.values() for one in run.training.optimizers.values())
        values = [value for state in states for one in state for value in one.values()]
        tensors = (one for one in (*parameters, *values) if isinstance(one, torch.Tensor))
        self._state_bytes = sum(local_part(one).nbytes for one in tensors)
        self._parameters = [weakref.ref(one) for one in parameters]
        self._ended_s, files.leaving = time.monotonic(), WarmUpOver
        faulthandler.dump_traceback_later(_LEAVE_S, exit=True, file=2)
        raise WarmUpOver

    def _clean_up(self) -> None:
        self._libraries.reset()
        self.code.end_run()
        for forget in rank_process.before_rerun:
            forget()
        KEPT.clear()
        SHAPES.keep_for_next_session()
        if self._libraries.traces_have_rank:
            SHAPES.reset()

    def _require_freed(self) -> None:
        gc.collect()  # a finalizer may end a thread
        for thread in threading.enumerate():
            if self.code.owns(thread) or self.code.owns(getattr(thread, "_target", None)):
                thread.join(_THREAD_EXIT_S)
                if thread.is_alive():
                    self._refuse(f"its thread {thread.name} runs on after the script has ended")
        if self._leftover():  # a trace may hold it
            SHAPES.reset()
            if what := self._leftover():
                self._refuse(f"a library keeps its {what} after the script has ended")
        release_cached_memory()

    def _leftover(self) -> str:
        gc.collect()
        if any(one() is not None for one in self._parameters):
            return "model"
        return "device mesh" if live_meshes() else ""

    def _refuse_trackers(self, patches: Patches) -> None:
        def refuse(tracker: str, *_: Any, **__: Any) -> NoReturn:
            self._refuse(f"it opens a run in {tracker}")

        wrap_when_imported(patches, "wandb", "init", partial(refuse, "W&B"))
        for path in ("MlflowClient.create_run", "MlflowClient.update_run"):
            wrap_when_imported(patches, "mlflow.tracking.client", path, partial(refuse, "MLflow"))

    def _refuse(self, why: str) -> NoReturn:
        if os.getpid() != self._pid:  # in a DataLoader worker, whose end the loader reports
            os.write(2, f"ftrain: the warm-up ends, because {why}\n".encode(errors="replace"))
            os._exit(1)
        self._launcher.restart(why)


def _compilations() -> int:
    frames: Any = sys.modules["torch._dynamo.convert_frame"]
    return sum(frames.FRAME_COMPILE_COUNTER.values())


def _link_speed(context: RankContext) -> float:
    """Bytes per second from the node that serves the store; 0 if it does not answer."""
    formation, key = context.formation, f"ftrain/probe/{context.node}/{os.getpid()}"
    with suppress(RuntimeError):
        store = TCPStore(formation.store_host, formation.store_port, timeout=_PROBE_TIMEOUT)
        store.set(key, "." * _PROBE_BYTES)
        store.check([key])  # the write is over
        began_s = time.monotonic()
        store.get(key)
        took_s = time.monotonic() - began_s
        store.delete_key(key)
        return _PROBE_BYTES / took_s
    return 0.0
