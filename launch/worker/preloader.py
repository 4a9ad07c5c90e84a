"""Runs a script's library imports in the fork server, so that restarted ranks need not.

An import can't be undone. If one turns out to be unsafe, the agent replaces the server with one
that stops before it.  Late imports come while the job is training, so a child process tries them
first.
"""

from __future__ import annotations

import ctypes
import os
import random
import select
import signal
import sys
import types
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from itertools import chain, groupby
from typing import NoReturn

from ftrain.comms.environment import (
    changed_variables,
    environment_snapshot,
    is_rank_variable,
    set_variable,
)
from ftrain.comms.host.process import describe_exit, die_with_parent, set_oom_score_adj
from ftrain.comms.host.process_handle import ProcessHandle
from ftrain.comms.host.source_files import FileStamp, is_source_tree_file, stamp_file
from ftrain.comms.host.syscalls import memfd_create
from ftrain.comms.transport.local import LocalSocket
from ftrain.launch.worker.import_checks import (
    ImportEffects,
    set_ranks,
    watch_arguments,
    watch_import,
    watch_reordering,
)
from ftrain.launch.worker.import_recorder import (
    NO_MATCH,
    ImportRecorder,
    own_file_of,
)
from ftrain.launch.worker.late_imports import record_late_imports
from ftrain.launch.worker.messages import LateImports, Preload, Preloading
from ftrain.runtime.script.imports import (
    ANY_VARIABLE,
    Import,
    ScriptScanner,
    SetVariable,
)

_TRIAL_OOM_SCORE = 1000  # the kernel kills a trial before anything that the job needs
_TRIAL_S_MAX = 40  # for a batch of late imports
_CHECK_S = 0.05  # quicker imports take less time than their check, and are checked together
_BATCH_MAX = 16
_TRIALS_S_MIN = 5.0  # of CPU time
_HARMLESS_VARIABLES = frozenset({"KMP_DUPLICATE_LIB_OK", "KMP_INIT_AT_FORK"})  # scikit-learn's
_MISSING = object()


class UnsafeImportError(Exception):
    """The last import must not be inherited by ranks. The message completes "it ..."."""


class Preloader:
    """Imports what the :class:`ScriptScanner` finds, and passes the effects on to each rank.

    Args:
        order: the script, and how many imports may run.
        directory: the first entry of the script's ``sys.path``.
        announce: called before each import, which may crash or hang.
    """

    def __init__(
        self, order: Preload, directory: str, announce: Callable[[Preloading], None]
    ) -> None:
        self._order = order
        self._directory = directory
        self._announce = announce
        self._count = 0
        self._scanner = ScriptScanner(order.argv[0], module=order.module, directory=directory)
        self._script = self._scanner.found
        self._loaded_files: list[FileStamp] = []  # of libraries outside site-packages
        self._has_late_imports = False
        self._pending: list[SetVariable] = []  # precede the next import
        self._assigned: set[str] = set()
        self._unseeded: list[random.Random] = []
        self._output = {1: bytearray(), 2: bytearray()}  # by descriptor

    @property
    def files(self) -> tuple[FileStamp, ...]:
        """The files whose edits outdate the imports so far."""
        return (*self._script.files, *self._loaded_files) if self._count else ()

    def run(self) -> None:
        """Import as far as allowed. After an UnsafeImportError this process must fork no rank."""
        self._scanner.start()
        for statement, action, is_early in self._imports():
            if self._count >= self._order.imports_max:
                return
            self._announce(Preloading(self._count, statement))
            self._count += 1
            effects = self._execute(action)
            if is_early:
                _check_early_load(effects, self._script.later_variables)

    def run_late(self, late: LateImports, agent: LocalSocket) -> dict[str, str] | None:
        """Import what is safe of what ranks have imported; returns the others' problems.

        A message from ``agent`` ends the trials and gives None.  Another call continues them.
        """
        self._has_late_imports = True
        self._pending.clear()  # the ranks have reported them as changed
        _keep_cuda_uninitialized()
        while self._scanner.advance():
            if _has_message(agent):
                return None
        batches, skipped = list(_batches(late)), dict[str, str]()
        # Each import that needs a refused one tries that again, which could take minutes.
        limit_s = _children_cpu_s() + _TRIALS_S_MIN + 2 * sum(late.import_s.values())
        while batches and _children_cpu_s() < limit_s:
            if (outcome := self._try_in_child(batches, late, agent)) is None:
                return None
            count, problem = outcome
            if count:
                self._execute(partial(_import_each, chain(*batches[:count])))
            failed, batches = list(chain(*batches[count : count + 1])), batches[count + 1 :]
            if len(failed) == 1:
                skipped[failed[0]] = problem
            else:
                batches[:0] = [[name] for name in failed]
        _hash_triton(late)
        return skipped

    def enter_rank(self, variables: dict[str, str]) -> None:
        """In a new rank with these variables: make the imports look like its own."""
        set_ranks(variables)
        for generator in self._unseeded:
            generator.seed()
        for fd, text in self._output.items():
            with suppress(OSError), open(fd, "wb", closefd=False) as stream:
                stream.write(text)
        if self._script.files and not self._has_late_imports:
            record_late_imports(self._directory, tuple(self._script.files))

    def _try_in_child(
        self, batches: list[list[str]], late: LateImports, agent: LocalSocket
    ) -> tuple[int, str] | None:
        """How many of the first batches are safe, and the problem of the next one."""
        with open(memfd_create("ftrain-import-trial"), "r+b", buffering=0) as report:
            server = os.getpid()
            if (child := os.fork()) == 0:
                self._trial(server, batches, late, report.write)
            with ProcessHandle(child) as trial:
                trial.wait(unless_readable=agent.fileno())
            interrupted = _has_message(agent)
            os.kill(child, signal.SIGKILL)
            with suppress(OSError):
                os.killpg(child, signal.SIGKILL)  # what its imports have started
            status = os.waitpid(child, 0)[1]
            if interrupted:
                return None
            report.seek(0)
            *passed, problem = report.read().decode().split("\n")
        if os.waitstatus_to_exitcode(status) == -signal.SIGALRM:
            problem = f"is not done after {_TRIAL_S_MAX} s"
        return len(passed), problem or f"ends its process ({describe_exit(status)})"

    def _trial(
        self,
        server: int,
        batches: list[list[str]],
        late: LateImports,
        write: Callable[[bytes], object],
    ) -> NoReturn:
        try:
            os.setpgid(0, 0)
            die_with_parent(server)
            set_oom_score_adj(_TRIAL_OOM_SCORE)
            recorder = ImportRecorder(self._directory)
            for names in batches:
                signal.alarm(_TRIAL_S_MAX)
                self._check_batch(names, late, recorder)
                write(b"\n")
        except UnsafeImportError as error:
            write(" ".join(str(error).split()).encode(errors="replace"))
        finally:
            os._exit(0)

    def _check_batch(self, names: list[str], late: LateImports, recorder: ImportRecorder) -> None:
        variables = self._script.later_variables.union(*(late.imports[name] for name in names))
        variables.discard(ANY_VARIABLE)  # the ranks have reported the names
        environment = environment_snapshot()
        recorder.digests.clear()
        with watch_reordering(variables) as problems:
            effects = self._execute(partial(_import_each, names))
        _check_early_load(effects, variables)
        written = changed_variables(environment) & effects.variables_written
        problems += [f"sets {variable}" for variable in written - _HARMLESS_VARIABLES]
        for module, digest in recorder.digests.items():
            package = module.partition(".")[0]
            # Nearly every script assigns one of torch's settings.
            if package != "torch" and package in self._script.patched:
                problems.append(f"loads {module}, and the script patches {package}")
            if digest == NO_MATCH or late.digests.get(module) != digest:
                problems.append(f"gives another {module} in the ranks than before the script")
        if problems:
            raise UnsafeImportError(problems[0])

    def _imports(self) -> Iterator[tuple[str, Callable[[], object], bool]]:
        """Each import that is still needed: its text, its action, and whether it runs early."""
        script = self._script
        for statement in script.statements:
            if isinstance(statement, SetVariable):
                self._pending.append(statement)
            elif not _is_imported(statement):
                action = partial(__import__, statement.module, fromlist=statement.names)
                yield str(statement), action, False
        while True:
            are_imported = all(name in sys.modules for name in script.later_packages)
            if ANY_VARIABLE in script.later_variables or not are_imported:
                return  # unknown code runs before the script uses the attributes
            if not self._scanner.advance():
                break
        for name in script.attributes:
            while (lazy := _lazy_attribute(name)) is not None:
                module, attribute = lazy
                yield f"{module.__name__}.{attribute}", partial(getattr, *lazy, None), True
                if attribute not in vars(module):
                    break

    def _execute(self, action: Callable[[], object]) -> ImportEffects:
        _keep_cuda_uninitialized()
        known, effects = set(sys.modules), ImportEffects()
        try:
            for one in self._pending:
                if not is_rank_variable(one.name):
                    set_variable(one.name, one.value, overwrite=one.overwrite)
                    self._assigned.add(one.name)
            self._pending.clear()
            with (
                self._capture_output(),
                watch_import() as effects,
                watch_arguments(effects) if self._order.adds_arguments else nullcontext(),
            ):
                action()
        except BaseException as error:  # an import runs anybody's code; the ranks report it
            effects.problems.append(f"raises {type(error).__name__}")
        problems = effects.problems
        for name in sys.modules.keys() - known:
            if path := own_file_of(name, self._directory):
                self._loaded_files.append(stamp_file(path))
                if is_source_tree_file(path, self._directory):
                    problems.append(f"imports {name}")
        # Each rank runs the script's assignment again, which would undo the import's.
        problems += [f"overwrites {name}" for name in effects.variables_written & self._assigned]
        if problems:
            raise UnsafeImportError(problems[0])
        self._unseeded += effects.unseeded
        return effects

    @contextmanager
    def _capture_output(self) -> Iterator[None]:
        """Keep what is printed for the ranks' own logs."""
        saved = {fd: os.dup(fd) for fd in self._output}
        for fd in saved:
            memory = memfd_create("ftrain-import-output")
            os.dup2(memory, fd)
            os.close(memory)
        try:
            yield
        finally:
            sys.stdout.flush()
            sys.stderr.flush()
            ctypes.CDLL(None).fflush(None)
            for fd, original in saved.items():
                self._output[fd] += os.pread(fd, os.fstat(fd).st_size, 0)
                os.dup2(original, fd)
                os.close(original)


def _keep_cuda_uninitialized() -> None:
    """In ``torch.cuda.is_available()``, which many imports call."""
    set_variable("PYTORCH_NVML_BASED_CUDA_CHECK", "1", overwrite=False)


def _hash_triton(late: LateImports) -> None:
    """Inductor's cache keys contain a hash of Triton's files, hundreds of MB, even on CPUs.

    Triton keeps it, so ranks inherit it.  Hashing imports Triton's packages, which is safe only if
    the ranks' imports of them were.
    """
    modules = [name for name in late.digests if name.partition(".")[0] == "triton"]
    if all(name in sys.modules for name in ("torch._inductor.compile_fx", *modules)):
        with suppress(Exception):  # Triton is not installed, or the ranks will report the error
            sys.modules["torch._inductor.runtime.triton_compat"].triton_key()


def _has_message(agent: LocalSocket) -> bool:
    return bool(select.select([agent.fileno()], [], [], 0)[0])


def _batches(late: LateImports) -> Iterator[list[str]]:
    for is_slow, group in groupby(late.imports, lambda name: late.import_s[name] > _CHECK_S):
        names, size = list(group), 1 if is_slow else _BATCH_MAX
        yield from (names[first : first + size] for first in range(0, len(names), size))


def _children_cpu_s() -> float:
    times = os.times()
    return times.children_user + times.children_system


def _import_each(names: Iterable[str]) -> None:
    for name in names:
        __import__(name)


def _is_imported(statement: Import) -> bool:
    module = sys.modules.get(statement.module)
    return module is not None and all(name in vars(module) for name in statement.names)


def _lazy_attribute(name: str) -> tuple[types.ModuleType, str] | None:
    """The first part of a dotted name that its module loads on first use."""
    top, *attributes = name.split(".")
    if top == "ftrain" or top in sys.stdlib_module_names:  # nothing slow is left to load
        return None
    owner: object = sys.modules.get(top)
    for attribute in attributes:
        if not isinstance(owner, types.ModuleType):
            return None
        value = vars(owner).get(attribute, _MISSING)
        if value is _MISSING:
            is_lazy = "__getattr__" in vars(owner) or hasattr(type(owner), "__getattr__")
            return (owner, attribute) if is_lazy else None
        owner = value
    return None


def _check_early_load(effects: ImportEffects, later_variables: set[str]) -> None:
    """A lazy attribute or a late import is loaded before code that would have run first."""
    if shared := later_variables & (effects.variables_read | effects.variables_written):
        raise UnsafeImportError(f"uses {min(shared)}, which the script sets")
    if effects.drew_numbers:
        raise UnsafeImportError("draws random numbers")
