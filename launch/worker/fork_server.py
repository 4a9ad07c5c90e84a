"""The fork server: imports torch once, then forks ranks in milliseconds.

``python -m ftrain.launch.worker.fork_server --fd N``, started by an agent; N is a socket to it.
It stays single-threaded, because a fork copies only the calling thread; it touches neither an
accelerator nor anything else that does not survive a fork.
"""

from __future__ import annotations

import argparse
import faulthandler
import gc
import importlib
import io
import os
import signal
import sys
import threading
import time
import traceback
import types
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NoReturn

from ftrain.comms.environment import (
    hold_secret,
    inherited_environment,
    launch_context,
    replace_environment,
)
from ftrain.comms.errors import PeerLostError
from ftrain.comms.host.process import (
    STOP_SIGNALS,
    describe_exit,
    die_with_parent,
    ignore_stop_signals,
    set_oom_score_adj,
)
from ftrain.comms.host.process_handle import ProcessHandle
from ftrain.comms.host.source_files import FileStamp
from ftrain.comms.monitoring.telemetry import STACK_SIGNAL, TelemetryPage, Word
from ftrain.comms.transport.local import LocalSocket, from_descriptor
from ftrain.launch.worker import rank_main
from ftrain.launch.worker.finalization import keep_loaded_packages
from ftrain.launch.worker.import_checks import thread_count
from ftrain.launch.worker.messages import (
    FDS_PER_RANK,
    TELEMETRY_FD,
    Forked,
    ForkFailed,
    ForkRequest,
    LateImports,
    LateImportsDone,
    LateImportsFollow,
    Preload,
    PreloadUnsafe,
    RankSpec,
    ScriptEdited,
    ServerReady,
    StoreRequest,
    StoreServed,
)
from ftrain.launch.worker.preloader import Preloader, UnsafeImportError
from ftrain.launch.worker.program import Program, compile_script
from ftrain.launch.worker.seeding import seed_rank
from ftrain.launch.worker.tcp_store import serve_store
from ftrain.runtime.base.patching.switches import disable
from ftrain.runtime.base.stop_signals import STOPS

_AGENT_GONE = 3  # exit code of a copy
_LATE_IMPORTS = 4  # exit code of a copy
_RANK_OOM_SCORE = 300  # a rank is killed before the processes that can bring it back

# What a training script pulls in by its first step; most of it through the constructor of
# DistributedDataParallel, which imports torch._dynamo and FSDP (1.8 s on the machine measured).
PRELOADED = (
    "torch",
    "numpy.random",
    "torch.distributed",
    "torch.nn.parallel",
    "torch.optim",
    "torch.optim.lr_scheduler",
    "torch.utils.data",
    "torch.utils.data.distributed",
    "torch._dynamo",
    "torch.distributed.fsdp",
    "torch.distributed.nn",
    "torch.distributed.pipelining",
    "torch.distributed.tensor.parallel",
    "torch.nn.attention",
    "torch.profiler._cupti_monitor",
    "multiprocessing.popen_forkserver",  # the default start method; it imports popen_fork too
    "multiprocessing.queues",
    "multiprocessing.synchronize",
    "ftrain.runtime.session",
    "ftrain.runtime.extensions.fast_restart.compiler.caches",
    "ftrain.runtime.step.monitor.main_thread",
    "ftrain.runtime.extensions.own_checkpoints.saves",
    "ftrain.runtime.integrations.accelerate",
    "ftrain.runtime.integrations.automatic",
    "ftrain.runtime.integrations.fabric",
    "ftrain.runtime.deepspeed",
    "ftrain.runtime.integrations.deepspeed.state",
)


class ScriptCache:
    """The compiled script, compiled again only when the file changes."""

    def __init__(self, path: str) -> None:
        self.path = path
        self._stamp: tuple[int, int] | None = None
        self._code: types.CodeType | None = None

    def refresh(self) -> bool:
        """Compile if needed; True when the script was edited since the last call."""
        try:
            status = os.stat(self.path)
            stamp = (status.st_mtime_ns, status.st_size)
            if stamp == self._stamp:
                return False
            edited, self._stamp, self._code = self._stamp is not None, stamp, None
            self._code = compile_script(self.path)
        except OSError, SyntaxError, ValueError:
            return False  # each rank meets the same error and reports it with its traceback
        return edited

    @property
    def code(self) -> types.CodeType | None:
        """The code object, or None when the script does not compile."""
        return self._code


class ForkServer:
    """Imports once, then keeps a forked copy of itself ready for the next request.

    The copy forks the ranks, or a generation's TCPStore, and exits, so the agent adopts them. They
    therefore survive the death of the fork server.
    """

    def __init__(self, socket: LocalSocket) -> None:
        self._socket = socket
        self._copy_pid = 0  # of the copy that serves the current request
        self._agent_pid = socket.peer_pid
        self._program = Program((), module=False)
        self._script: ScriptCache | None = None
        self._preloader: Preloader | None = None

    def serve(self) -> None:
        """Answer the agent until it closes the connection."""
        order = self._receive(Preload)[0]
        self._preload(order)
        while True:
            threads = thread_count()
            if threads != 1:
                self._refuse(
                    f"the fork server runs {threads} threads, so it can't fork safely: one of "
                    "the preloaded modules starts a thread at import, take it out of launch.preload"
                )
                continue
            if self._script is not None:
                self._script.refresh()
            server = os.getpid()
            try:
                copy = os.fork()
            except OSError as error:
                self._refuse(f"the fork server can't fork: {error.strerror}")
                continue
            if copy == 0:
                try:
                    die_with_parent(server)
                    self._serve_one()
                except PeerLostError:
                    os._exit(_AGENT_GONE)
                except BaseException:  # the copy's root: what goes past it would serve here
                    traceback.print_exc()
                finally:
                    os._exit(1)
            status = os.waitpid(copy, 0)[1]
            if status != 0 and os.waitstatus_to_exitcode(status) == _AGENT_GONE:
                raise PeerLostError("the agent is gone")
            if os.waitstatus_to_exitcode(status) == _LATE_IMPORTS:
                self._preload_late_imports()
            elif status != 0:
                self._socket.send(ForkFailed(0, f"forking ended with {describe_exit(status)}"))

    def _receive(self, *kinds: type[Any]) -> tuple[Any, list[int]]:
        """The next message of one of these kinds, with its descriptors."""
        while True:
            message, fds = self._socket.receive()
            if isinstance(message, kinds):
                return message, fds
            for fd in fds:
                os.close(fd)

    def _preload(self, order: Preload) -> None:
        began = time.monotonic()
        self._program = Program(order.argv, order.module)
        if not order.module:
            sys.path.insert(0, os.path.dirname(os.path.realpath(order.argv[0])))
            self._script = ScriptCache(order.argv[0])
        gc.disable()  # it would look at all modules again and again: a quarter of the time
        problems = import_all(PRELOADED, required=False)
        keep_loaded_packages()
        problems += import_all(order.extensions, required=False)
        problems += import_all(order.modules, required=True)
        if not order.module:
            directory = sys.path.pop(0)
            if problems and (hiding := _hiding(directory)):
                problems = [*hiding, problems[0]]  # the others are as good as the same
        files = self._preload_script_imports(order) if not problems else ()
        # Garbage included: to find those 3 % of the objects would delay every start by 0.3 s.
        gc.freeze()  # the collector of a rank leaves these pages shared
        gc.enable()
        self._socket.send(ServerReady(time.monotonic() - began, tuple(problems), files))

    def _preload_script_imports(self, order: Preload) -> tuple[FileStamp, ...]:
        """Returns the files that the imports were taken from."""
        self._preloader = Preloader(order, self._script_directory(), self._socket.send)
        if not order.imports_max or thread_count() != 1:
            return ()
        with self._importing_for_script():
            self._preloader.run()
        return self._preloader.files

    def _preload_late_imports(self) -> None:
        late = self._receive(LateImports)[0]
        gc.disable()
        with self._importing_for_script():
            skipped = self._preloader.run_late(late, self._socket) if self._preloader else {}
        gc.freeze()
        gc.enable()
        self._socket.send(LateImportsDone(skipped))

    def _script_directory(self) -> str:
        script = os.path.realpath(self._program.argv[0])
        return os.getcwd() if self._program.module else os.path.dirname(script)

    @contextmanager
    def _importing_for_script(self) -> Iterator[None]:
        sys.argv = list(self._program.argv)
        sys.path.insert(0, self._script_directory())
        try:
            yield
        except UnsafeImportError as error:
            self._socket.send(PreloadUnsafe(str(error)))
            with suppress(PeerLostError):
                self._receive()  # until the agent kills this process and what the import started
            os._exit(_AGENT_GONE)
        del sys.path[0]

    def _refuse(self, why: str) -> None:
        request, fds = self._receive(ForkRequest, StoreRequest)
        for fd in fds:
            os.close(fd)
        if isinstance(request, StoreRequest):
            self._socket.send(StoreServed(0, 0, why))
        else:
            self._socket.send(ForkFailed(request.epoch, why))

    def _serve_one(self) -> NoReturn:
        """The copy's life: wait for a request, fork its ranks or a store, end."""
        self._copy_pid = os.getpid()
        request, fds = self._receive(ForkRequest, StoreRequest, LateImportsFollow)
        if isinstance(request, LateImportsFollow):
            os._exit(_LATE_IMPORTS)
        if isinstance(request, StoreRequest):
            self._fork_store(request)
        if self._script is not None and self._script.refresh():
            self._socket.send(ScriptEdited(self._script.path))
        for index, spec in enumerate(request.ranks):
            try:
                pid = os.fork()
            except OSError as error:
                self._socket.send(ForkFailed(request.epoch, f"can't fork: {error.strerror}"))
                break
            if pid == 0:
                try:
                    self._become_rank(request, spec, fds, index)
                except BaseException as error:  # the root of the rank's process
                    rank_main.describe_own_error(error, spec.error_file)
                finally:
                    os._exit(1)
            self._socket.send(Forked(request.epoch, spec.rank, pid, time.monotonic_ns()))
        os._exit(0)

    def _fork_store(self, request: StoreRequest) -> NoReturn:
        try:
            pid = os.fork()
        except OSError as error:
            self._socket.send(StoreServed(0, 0, f"can't fork: {error.strerror}"))
            os._exit(0)
        if pid == 0:
            try:
                os.setsid()
                _bind_to_agent(self._agent_pid, self._copy_pid)
                serve_store(self._socket, request.bind)
            except Exception as error:  # the root of the store's process: nobody else can tell
                why = f"the store's process can't start: {type(error).__name__}: {error}"
                self._socket.send(StoreServed(0, 0, why))
            finally:
                os._exit(1)
        os._exit(0)

    def _become_rank(
        self, request: ForkRequest, spec: RankSpec, fds: list[int], index: int
    ) -> NoReturn:
        os.setsid()  # a group of its own: the agent ends it together with its DataLoader workers
        own = fds[FDS_PER_RANK * index : FDS_PER_RANK * (index + 1)]
        _take_descriptors(own, fds, self._socket)
        faulthandler.enable(file=2)
        faulthandler.register(STACK_SIGNAL, file=2, all_threads=True)
        _guard_descendants()
        replace_environment({**inherited_environment(), **request.environment, **spec.environment})
        hold_secret(request.secret)
        if (context := launch_context()) is not None:
            disable(context.config.launch.disabled_features)
        seed_rank()
        if self._preloader is not None:
            self._preloader.enter_rank(spec.environment)
        _bind_to_agent(self._agent_pid, self._copy_pid)
        _mark_started()
        code = self._script.code if self._script is not None else None
        program = Program(self._program.argv, self._program.module, code)
        rank_main.run(program, spec.error_file)


def import_all(names: tuple[str, ...], *, required: bool) -> list[str]:
    """Import modules; what fails is reported, not raised, because the script will say it better."""
    problems = []
    for name in names:
        try:
            importlib.import_module(name)
        except ModuleNotFoundError as error:
            if required or not _is_part_of(name, error.name):
                problems.append(f"module {name} can't be preloaded: {error}")
        except (Exception, SystemExit) as error:  # an import runs anybody's code
            problems.append(f"module {name} can't be preloaded: {type(error).__name__}: {error}")
    return problems


def _hiding(directory: str) -> list[str]:
    """What to say of scripts that are imported in place of Python's own modules."""
    names = {path.stem for path in Path(directory).glob("*.py")} & sys.stdlib_module_names
    return [
        f"{directory}/{name}.py hides Python's own module {name}, which torch may need: rename it"
        for name in sorted(names)
    ]


def _is_part_of(name: str, missing: str | None) -> bool:
    """``missing`` is ``name`` or one of its parents: this version simply has no such module."""
    return missing is not None and (name == missing or name.startswith(f"{missing}."))


def _take_descriptors(own: list[int], received: list[int], socket: LocalSocket) -> None:
    socket.close()  # first, because it may have the page's number
    null = os.open(os.devnull, os.O_RDONLY)
    os.dup2(null, 0)
    os.dup2(own[0], 1)
    os.dup2(own[1], 2)
    # With many ranks the descriptors received, and the page's own, reach as far.
    if own[2] != TELEMETRY_FD:
        os.dup2(own[2], TELEMETRY_FD, inheritable=False)
    for fd in (null, *received):
        if fd != TELEMETRY_FD:
            os.close(fd)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(line_buffering=True)


def _guard_descendants() -> None:
    """Stop signals are the agent's business here, but not in processes that the script starts.

    A handler that does nothing (instead of "ignore") is undone by exec; forked children undo it
    here.  They also die with the rank: DataLoader workers would look for it every 5 s only.
    """
    handler = STOPS.install(TelemetryPage(TELEMETRY_FD))
    rank = os.getpid()
    forking = threading.local()

    def before() -> None:
        forking.pid = os.getpid()  # the child cannot ask: its parent may be dead by then
        forking.from_main = threading.current_thread() is threading.main_thread()
        # or else one that comes before the child has undone the handler would be lost
        forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)

    def in_parent() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, forking.mask)

    def in_child() -> None:
        for number in STOP_SIGNALS:
            if signal.getsignal(number) is handler:
                default = signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL
                signal.signal(number, default)
        if forking.from_main and forking.pid == rank:  # ends with the forking thread
            die_with_parent(rank)
        signal.pthread_sigmask(signal.SIG_SETMASK, forking.mask)

    os.register_at_fork(before=before, after_in_parent=in_parent, after_in_child=in_child)


def _bind_to_agent(agent_pid: int, copy_pid: int) -> None:
    """Wait until the server's copy has exited and the agent has adopted this process, then set
    the parent-death signal.  If the agent is already dead, this process kills itself."""
    with suppress(ProcessLookupError), ProcessHandle(copy_pid) as copy:
        if os.getppid() == copy_pid:
            copy.wait(10.0)
    die_with_parent(agent_pid)


def _mark_started() -> None:
    set_oom_score_adj(_RANK_OOM_SCORE)
    page = TelemetryPage(TELEMETRY_FD)
    page[Word.PID] = os.getpid()
    page[Word.SCRIPT_NS] = time.monotonic_ns()
    page.close()


def main() -> None:
    """Entry point of the process."""
    parser = argparse.ArgumentParser(prog="ftrain.launch.worker.fork_server")
    parser.add_argument("--fd", type=int, required=True)
    socket = from_descriptor(parser.parse_args().fd)
    die_with_parent(socket.peer_pid)
    ignore_stop_signals()  # the agent decides when this process ends
    try:
        ForkServer(socket).serve()
    except PeerLostError:
        return  # the agent needs no more ranks


if __name__ == "__main__":
    main()
