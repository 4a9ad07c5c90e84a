"""Behind the training thread: copies are completed, files written, checkpoints published."""

from __future__ import annotations

import atexit
import queue
import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ftrain.checkpoint.file_io.directory import free_bytes
from ftrain.checkpoint.file_io.files import NewFile
from ftrain.checkpoint.file_io.rate_limit import Pace
from ftrain.checkpoint.formats.segment_writer import plan_file, write_file
from ftrain.comms.environment import rank_environment
from ftrain.comms.errors import FtrainError, PeerLostError
from ftrain.comms.host.process import run_in_background
from ftrain.runtime.extensions.own_checkpoints.disk_space import room_maker
from ftrain.runtime.integrations.deepspeed import tags
from ftrain.runtime.integrations.deepspeed.peers import Peers, Report
from ftrain.runtime.integrations.deepspeed.shot import Shot

PEERS_WAIT_S = 600.0  # for the other ranks' files, once one's own are durable


@dataclass(slots=True)
class Save:
    """One call of ``save_checkpoint``."""

    number: int
    name: str  # of the files that are being written
    save_dir: Path
    tag: str
    is_latest: bool  # once it is complete
    files: dict[str, tags.TagFile] = field(default_factory=dict)  # durable ones of this rank
    problem: str = ""

    @property
    def folder(self) -> Path:
        """Where its files lie."""
        return self.save_dir / self.tag


class _InTurn(Executor):
    """No threads: Python's own pools take no work once the interpreter began to end, and then the
    last checkpoint is still being written."""

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        done: Future[Any] = Future()
        done.set_result(fn(*args, **kwargs))
        return done


_Task = Callable[[], None]


class Writer:
    """Two threads: one completes copies, as the next step waits for them, the other one writes.

    What fails is collected in :attr:`failures`, and in :meth:`unsaid` until it is asked for.
    """

    def __init__(self, peers: Peers, pace: Pace) -> None:
        self.failures: list[str] = []
        self.durable = 0
        self._peers = peers
        self._pace = pace
        self._lock = threading.Lock()
        self._unsaid: list[str] = []
        self._copying: queue.SimpleQueue[_Task | None] = queue.SimpleQueue()
        self._writing: queue.SimpleQueue[_Task | None] = queue.SimpleQueue()
        self._threads = [
            threading.Thread(target=_run, args=(tasks, background), name=name, daemon=True)
            for tasks, background, name in (
                (self._copying, False, "ftrain-copy"),
                (self._writing, True, "ftrain-write"),
            )
        ]
        for thread in self._threads:
            thread.start()
        atexit.register(self.close)

    def add(self, save: Save, shot: Shot) -> None:
        """Queue one file of ``save`` for copying and writing."""
        self._copying.put(shot.complete)
        self._writing.put(lambda: self._write(save, shot))

    def finish(self, save: Save) -> None:
        """Queue the completion of ``save``, which has no more files."""
        self._writing.put(lambda: self._finish(save))

    def drain(self) -> None:
        """Wait for the work that was queued so far."""
        done = threading.Event()
        self._writing.put(done.set)
        done.wait()

    def close(self) -> None:
        """Finish the queued work, and end the threads."""
        atexit.unregister(self.close)
        for tasks in (self._copying, self._writing):
            tasks.put(None)
        for thread in self._threads:
            thread.join()

    def unsaid(self) -> list[str]:
        """The failures since the previous call."""
        with self._lock:
            unsaid, self._unsaid = self._unsaid, []
        return unsaid

    # ---- in the writing thread

    def _write(self, save: Save, shot: Shot) -> None:
        """Write one file, sync it, and move it into place."""
        path = shot.path
        new = tags.new_path(path, save.name)
        nbytes = 0
        try:
            tags.clear(path, self._peers.name)
            planned = plan_file(shot.image())
            nbytes = planned.nbytes

            def write() -> None:
                new.unlink(missing_ok=True)  # of the attempt before
                with NewFile(new, nbytes) as file:
                    write_file(planned, file, _InTurn(), self._pace)
                    file.sync()

            room_maker(rank_environment()).retry(new, write)
            tags.place(path, save.name)
            save.files[path.name] = tags.TagFile(nbytes, planned.tail.digest)
        except Exception as error:  # whatever it was: training goes on, and this is told
            reason = f"{error}"
            if isinstance(error, OSError) and not isinstance(error, FtrainError):
                reason = (
                    f"{path} can't be written ({error.strerror}): it takes {nbytes} bytes, "
                    f"{free_bytes(path.parent)} are free"
                )
            save.problem = save.problem or reason
            with suppress(OSError):
                new.unlink(missing_ok=True)
        finally:
            shot.release()

    def _finish(self, save: Save) -> None:
        """Tell the others; rank 0 makes the tag exist once all ranks' files are durable, and says
        so.  A rank writes nothing more before that: it may belong to the same tag."""
        peers = self._peers
        try:
            report = Report(peers.rank, str(save.folder), dict(save.files), save.problem)
            peers.tell(save.number, report)
            if peers.rank == 0:
                problem = self._publish(save)
                peers.announce(save.number, problem)
            else:
                problem = peers.announced(save.number, PEERS_WAIT_S)
        except Exception as error:  # whatever it was: training goes on, and this is told
            problem = "" if tags.is_published(save.folder, save.name) else f"{error}"
        if not problem:
            self.durable += 1
            return
        message = f"checkpoint {save.folder} was not saved: {problem}"
        with self._lock:
            self.failures.append(message)
            if peers.rank == 0 or save.problem:  # the others need not say the same
                self._unsaid.append(message)

    def _publish(self, save: Save) -> str:
        """Make the tag exist; returns why not."""
        try:
            reports = self._peers.gather(save.number, PEERS_WAIT_S)
        except PeerLostError as error:
            return f"{error}"
        files = {name: file for report in reports for name, file in report.files.items()}
        problems = [f"rank {r.rank}: {r.problem}" for r in reports if r.problem]
        strays = {report.folder for report in reports} - {str(save.folder)}
        if strays:
            problems.append(f"other ranks save to {sorted(strays)[0]}")
        if not problems and files:
            try:
                tags.publish(save.folder, save.name, self._peers.world_size, files)
                if save.is_latest:
                    tags.name_latest(save.save_dir, save.tag)
                return ""
            except OSError as error:
                problems.append(f"{error.filename or save.folder}: {error.strerror}")
        if problems:
            tags.discard(save.folder, save.name, files)
        return "; ".join(problems)


def _run(tasks: queue.SimpleQueue[_Task | None], background: bool) -> None:
    if background:
        run_in_background()
    while (task := tasks.get()) is not None:
        task()
        del task  # what it holds goes before the next one comes
