"""The agent's client of the fork server, which it restarts after a crash or a hang."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from ftrain.comms.environment import inherited_environment
from ftrain.comms.files.background import BRIEF_S, FileQueue, off_loop
from ftrain.comms.files.handoff import SPARE_POLL_S, launch_handoff
from ftrain.comms.host.source_files import FileStamp, stamp_file
from ftrain.comms.job import JobSpec
from ftrain.comms.transport.addresses import gloo_environment
from ftrain.comms.transport.local import close_all
from ftrain.launch.agent.helper_process import HelperProcess
from ftrain.launch.agent.rank_environment import server_environment
from ftrain.launch.agent.reaper import Reaper
from ftrain.launch.agent.timeouts import ForkServerTimeout
from ftrain.launch.common.cluster.devices import shared_gpu_environment
from ftrain.launch.worker.late_imports import read_late_imports
from ftrain.launch.worker.messages import (
    Forked,
    ForkFailed,
    ForkRequest,
    InterruptLateImports,
    LateImportsDone,
    LateImportsFollow,
    Preload,
    Preloading,
    PreloadUnsafe,
    ScriptEdited,
    ServerReady,
    StoreRequest,
    StoreServed,
)
from ftrain.runtime.extensions.optional import modules_for

_ANSWER_LEASES = 4  # to fork takes milliseconds; of a large process, or on a slow disk, seconds
_UNWANTED_S = 1.0  # for an answer that nobody wants any more
_IMPORTS_MAX = 10_000  # all of a script's
_IMPORTS_S_MAX = 120.0  # for all of them; leaves a replacement time to get ready
_LATE_TRIES = 2
_LATE = -1  # the index of the late imports
_EXCLUDED_ADVICE = "For faster restarts, move it below the script's other imports"
_LATE_ADVICE = (
    "For faster restarts, move the import and the variables that it needs to the top of the script"
)


def _preload_order(job: JobSpec) -> Preload:
    launch = job.config.launch
    # With a virtual local rank, an import in the server would see other GPUs than in a rank.
    imports_max = _IMPORTS_MAX * (launch.preload_imports and not launch.virtual_local_rank)
    return Preload(
        job.argv,
        job.module,
        launch.preload,
        imports_max,
        adds_arguments=bool(launch.resume_args),
        extensions=modules_for(job.config),
    )


class ForkServerClient:
    """Keeps one fork server running and sends it one fork request at a time.

    A request stays here until the server is ready, so it can be cancelled at once and survives a
    restart of the server.

    Args:
        on_forked: a rank has a process.
        on_failed: no further rank of the request will have one, and why.
        on_change: a server was started, or is gone.
        on_down: a server ended, and how.
        on_ready: a server has imported everything; called before ranks are asked of it.
        on_store: the answer to a :class:`StoreRequest`.
        notify: receives the kind, text and data of each notice.
        on_hopeless: no server has ever worked here, and none follows; receives an error message.
    """

    def __init__(
        self,
        job: JobSpec,
        threads: int,
        reaper: Reaper,
        *,
        on_forked: Callable[[Forked], None],
        on_failed: Callable[[str], None],
        on_change: Callable[[], None],
        on_down: Callable[[str], None],
        on_ready: Callable[[], None],
        on_store: Callable[[StoreServed], None],
        notify: Callable[..., None],
        on_hopeless: Callable[[str], None] = lambda why: None,
    ) -> None:
        self._preload = _preload_order(job)
        imports_max = self._preload.imports_max
        self._imports_max = imports_max  # lowered to exclude an unsafe import
        self._excluded_packages: set[str] = set()  # that the user has been told about
        self._importing: Preloading | None = None  # what the server is busy with
        self._import_timer: asyncio.TimerHandle | None = None
        self._handoff = launch_handoff(job.config)
        self._late_tries = _LATE_TRIES * (imports_max > 0)  # that may still end a server
        self._late_imports: asyncio.Task[None] | None = None  # waits for the ranks' records
        self._files: tuple[FileStamp, ...] = ()  # that the server took its imports from
        self._stamps = FileQueue("ftrain-stamps")
        self._replacing = False  # the server was killed because of its imports
        self._answer_s_max = _ANSWER_LEASES * job.config.detection.node_lease_s
        self._on_forked = on_forked
        self._on_failed = on_failed
        self._on_change = on_change
        self._on_down = on_down
        self._on_ready = on_ready
        self._on_store = on_store
        self._notify = notify
        self._loop = asyncio.get_running_loop()
        self._ready = False  # the server has imported everything
        self._request: ForkRequest | None = None  # not answered completely
        self._fds: Sequence[int] = ()  # of a request that still waits here
        self._asked = False  # it does not: the server has it
        self._left: set[int] = set()  # ranks of it without a process
        self._ready_timeout = ForkServerTimeout(self._fail, self.kill, notify)
        self._late = ""  # why the server that has it was killed
        self._timer: asyncio.TimerHandle | None = None
        # NCCL's watchdog would end a rank whose peer has died.
        defaults = {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "0"} if job.config.recovery.in_place else {}
        defaults |= gloo_environment(job.config.launch.host)
        self._process = HelperProcess(
            "ftrain.launch.worker.fork_server",
            server_environment(
                defaults | inherited_environment() | shared_gpu_environment(job.config.launch),
                threads,
                override=job.config.launch.threads_per_rank > 0,
            ),
            reaper,
            on_start=self._started,
            on_message=self._received,
            on_down=self._went_down,
            on_refused=lambda why: notify(
                "warning", f"the fork server can't be started ({why}): retrying"
            ),
            name="fork server",
            on_hopeless=on_hopeless,
        )

    @property
    def pid(self) -> int:
        """The server's process; 0 while there is none."""
        return self._process.pid

    @property
    def forking(self) -> bool:
        """Whether a request is not answered completely: ranks of it may still come."""
        return self._request is not None

    @property
    def ready(self) -> bool:
        """Whether there is a server that has imported everything."""
        return self._ready and self.pid != 0  # its last messages may be that it is

    def post(self, request: StoreRequest) -> None:
        """Ask a server that is ready for a store."""
        self._process.post(request)

    def kill(self) -> None:
        """SIGKILL the server; another one follows."""
        self._process.kill()

    def start(self) -> None:
        """Start the server; raises OSError when that can't be."""
        self._process.start()

    def fork(self, request: ForkRequest, fds: Sequence[int]) -> None:
        """Have ranks forked; ``fds`` are the link's to close from now on."""
        self._request, self._fds, self._asked = request, fds, False
        self._left = {spec.rank for spec in request.ranks}
        self._late = ""
        self._ready_timeout.begin()
        self.interrupt_late_imports()
        self._ask()

    def interrupt_late_imports(self) -> None:
        """Stop the server's import trials, so that it can fork; they resume when it is idle."""
        if self._importing is not None and self._importing.index == _LATE:
            self._process.post(InterruptLateImports())

    def call_off(self) -> None:
        """Cancel the fork request.

        A server that already has it gets a moment and is then killed, so that no rank comes later.
        """
        if self._asked:
            self._wait(_UNWANTED_S)
        else:
            self._over()

    def close(self) -> None:
        """Let go of the server, which ends by itself."""
        self._process.close()
        self._stamps.close(BRIEF_S)
        self._end_importing()
        self._stop_waiting_for_records()
        self._over()

    def _started(self) -> None:
        self._process.post(replace(self._preload, imports_max=self._imports_max))
        self._on_change()

    def _ask(self) -> None:
        if self._request is not None and not self._asked and self.ready:
            files = self._files
            self._stamps.call(
                lambda: [stamp[0] for stamp in files if stamp_file(stamp[0]) != stamp],
                partial(self._ask_unless_edited, files),
            )

    def _ask_unless_edited(self, files: tuple[FileStamp, ...], edited: Sequence[bytes]) -> None:
        if self._request is None or self._asked or not self.ready or files != self._files:
            return
        if edited:
            self._warn_edited(os.fsdecode(edited[0]))
            self._imports_max = self._preload.imports_max
            self._replace_for_imports()
            return
        self._ready_timeout.end()
        self._process.post(self._request, self._fds)
        close_all(self._fds)
        self._fds, self._asked = (), True
        self._wait(self._answer_s_max)

    def _received(self, message: Any, fds: list[int]) -> None:
        close_all(fds)
        self._process.has_worked = True  # it is silent until it has imported torch
        if isinstance(message, Forked):
            if self._request is not None and message.epoch == self._request.epoch:
                self._left.discard(message.rank)
                if not self._left:
                    self._over()
            self._on_forked(message)
        elif isinstance(message, ForkFailed):
            asked = self._request.epoch if self._request is not None and self._asked else -1
            if message.epoch in (0, asked) and asked >= 0:  # 0: it died before it knew
                self._fail(message.cause)
        elif isinstance(message, StoreServed):
            self._on_store(message)
        elif isinstance(message, ScriptEdited):
            self._warn_edited(message.path)
        elif self._replacing:
            return
        elif isinstance(message, Preloading):
            self._begin_importing(message)
        elif isinstance(message, PreloadUnsafe):
            self._exclude_import(message.problem)
        elif isinstance(message, ServerReady):
            self._end_importing()
            self._files = message.files
            for problem in message.problems:
                self._notify("warning", problem, once=True)
            if self._late_tries and not message.problems:
                self._late_imports = self._loop.create_task(self._send_late_imports())
            self._become_ready()
        elif isinstance(message, LateImportsDone):
            self._end_importing()
            if message.skipped is None:
                self._late_imports = self._loop.create_task(self._send_late_imports())
            else:
                self._report_skipped(message.skipped)
            self._become_ready()

    def _report_skipped(self, skipped: dict[str, str]) -> None:
        """Name the late imports that the ranks repeat, except those named at the start."""
        modules = [name for name in skipped if _package(name) not in self._excluded_packages]
        if not modules:
            return
        text = f"each restart repeats `import {modules[0]}`, because it {skipped[modules[0]]}"
        if modules[1:]:
            text += f"; also {', '.join(modules[1:])}"
        self._notify("info", f"{text}. {_LATE_ADVICE}", once=True)

    def _become_ready(self) -> None:
        self._ready = True
        self._on_ready()
        self._ask()

    async def _send_late_imports(self) -> None:
        """Wait for the ranks' records, and for a moment at which the server has no request."""
        late = None
        while late is None or self._request is not None or not self.ready:
            await asyncio.sleep(SPARE_POLL_S)
            late = await off_loop(read_late_imports, self._handoff)
        if late.imports:
            self._ready, self._files = False, tuple({*self._files, *late.files})
            self._process.post(LateImportsFollow())
            self._process.post(late)
            self._begin_importing(Preloading(_LATE, "what the ranks import late"))

    def _stop_waiting_for_records(self) -> None:
        if self._late_imports is not None:
            self._late_imports.cancel()

    def _begin_importing(self, importing: Preloading) -> None:
        self._importing = importing
        self._import_timer = self._import_timer or self._loop.call_later(
            _IMPORTS_S_MAX, self._exclude_import, f"is not done after {_IMPORTS_S_MAX:g} s"
        )

    def _warn_edited(self, path: str) -> None:
        self._notify("warning", f"{path} was edited: the ranks run the new text")

    def _exclude_import(self, problem: str) -> None:
        """Replace the server with one that stops before the current import."""
        if self._importing is None:
            return
        what = self._importing.statement
        repeated = "it"
        if self._importing.index == _LATE:
            self._late_tries = 0
        else:
            self._imports_max = self._importing.index
            self._excluded_packages.add(_package(what))
            what = f"`{what}`"
            repeated = f"it and the imports after it. {_EXCLUDED_ADVICE}"
        text = f"{what} is not preloaded, because it {problem}: each restart repeats {repeated}"
        self._notify("info", text, once=True)
        self._end_importing()
        self._replace_for_imports()

    def _end_importing(self) -> None:
        if self._import_timer is not None:
            self._import_timer.cancel()
        self._importing = self._import_timer = None

    def _replace_for_imports(self) -> None:
        self._ready, self._replacing = False, True
        self._process.kill()

    def _went_down(self, how: str) -> None:
        self._stop_waiting_for_records()
        if self._importing is not None and self._importing.index == _LATE:
            self._late_tries -= 1  # they run in a child first, so it may have another cause
            self._end_importing()
        self._exclude_import(f"ended the fork server ({how})")
        self._ready = False
        if self._replacing:
            self._replacing = False
            self._on_change()
            return
        if self._process.has_worked:
            self._notify("info", f"the fork server ended ({how}); ranks are unaffected")
        self._on_change()
        self._on_down(how)
        if self._asked:
            self._fail(self._late or f"the fork server ended: {how}")
        else:
            self._ready_timeout.server_ended(how)

    def _replace(self, waited_s: float) -> None:
        """Kill a stopped or hung server; it may still fork ranks until it is gone."""
        self._late = f"the fork server did not answer for {waited_s:g} s"
        self._notify("warning", f"{self._late}: it is being replaced")
        self._process.kill()

    def _fail(self, cause: str) -> None:
        self._over()
        self._on_failed(cause)

    def _over(self) -> None:
        """Drop the request, with its timeouts and descriptors."""
        self._ready_timeout.end()
        if self._timer is not None:
            self._timer.cancel()
        close_all(self._fds)
        self._request, self._fds, self._asked = None, (), False

    def _wait(self, limit_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(limit_s, self._replace, limit_s)


def _package(statement: str) -> str:
    """The top-level package of an import statement or a dotted name."""
    return re.split(r"[. ]", re.sub(r"^(import|from) ", "", statement))[0]
