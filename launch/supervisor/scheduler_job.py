"""The end of a run, for hosts that a scheduler starts after it.

Kubernetes replaces a pod even if the others have finished the run meanwhile.  The replacement has
the same command as a new launch, so only ``FTRAIN_JOB_ID`` tells the two apart.  Hosts that have it
record an end which no retry changes, and later hosts with the same id exit with that code.

``ftrain stop`` is such an end.  It is recorded under Slurm too, for the job's later allocations.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from ftrain.checkpoint.remote.protocol.ownership import Holder
from ftrain.checkpoint.storage.claim import Claim
from ftrain.comms.environment import JOB_ID_VARIABLE, job_id_from_environment
from ftrain.comms.files import strict_path
from ftrain.comms.files.atomic_file import write_atomically
from ftrain.comms.files.background import briefly, off_loop
from ftrain.comms.monitoring.events import EventLog
from ftrain.comms.wire import BAD_INPUT
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.common.cluster.slurm import Allocation
from ftrain.launch.common.object_store.remote_copies import copy_last
from ftrain.launch.supervisor.remote_prefix import upload_and_release
from ftrain.launch.supervisor.remote_records import UploadedFile
from ftrain.launch.supervisor.transfer_help import assist_last_upload
from ftrain.recovery.protocol.membership.records import EXIT_SAVED, EXIT_STOPPED

EXIT_REPEATED = 70  # EX_SOFTWARE: a failure that other hosts would repeat, or the user's stop
_WRITE_S = 60.0


@dataclass(frozen=True, slots=True)
class RecordedEnd:
    """The content of the file."""

    exit_code: int
    run_id: str
    launch: str
    by_user: bool = False  # `ftrain stop`
    requeues: int = 0  # of the Slurm job, until then

    @property
    def text(self) -> str:
        """What a late host tells the user."""
        if self.by_user:
            return (
                "this job was stopped with `ftrain stop`, so this host starts no ranks. A new job"
                f" resumes the run, as does a launch by hand without {JOB_ID_VARIABLE}"
            )
        how = "has finished this run"
        if self.exit_code:
            how = "has failed with a bug that every restart repeats (see ftrain report)"
        return (
            f"this job {how}, so this host starts no ranks. A new job would run the script again,"
            f" as would a launch without {JOB_ID_VARIABLE}"
        )


class RunEndedError(Exception):
    """Ends a host's wait for the others, which have left."""

    def __init__(self, end: RecordedEnd) -> None:
        super().__init__(end.text)
        self.end = end


class SchedulerJob:
    """One command of the scheduler's job.  Outside a scheduler it records nothing."""

    def __init__(
        self, config: FtrainConfig, run_dir: Path, argv: Sequence[str], script_digest: str
    ) -> None:
        self._config = config
        self.stopped_by_user = False
        self._id = job_id_from_environment()
        self._slurm = Allocation()
        self._checkpoints = Path(config.checkpoint.dir or run_dir / "checkpoints").absolute()
        # Hosts may have run directories of their own, but they share the checkpoints.
        folder = self._checkpoints if config.checkpoint.enabled else run_dir / "state"
        # A job may launch several scripts in turn, or one with different arguments.
        key = ascii((self._id or f"slurm {self._slurm.job_id}", tuple(argv), script_digest))
        self._path = folder / f"{hashlib.sha256(key.encode()).hexdigest()[:16]}.ended"
        self._uploaded = UploadedFile(config.checkpoint, run_dir, self._path)

    def exit_code(self, code: int, *, repeats: bool) -> int:
        """What a host exits with when its job ends with ``code``."""
        if code and self._id and (repeats or self.stopped_by_user):
            return EXIT_REPEATED
        return EXIT_STOPPED if code == EXIT_SAVED and self.stopped_by_user else code

    async def record(self, end: RecordedEnd, warn: Callable[[str], None]) -> None:
        """Store the end if it is final."""
        if self.stopped_by_user and end.exit_code and (self._id or self._slurm.job_id):
            code = EXIT_REPEATED if self._id else EXIT_STOPPED
            end = replace(end, exit_code=code, by_user=True, requeues=self._slurm.requeues)
        elif not self._id or end.exit_code not in (0, EXIT_REPEATED):
            return
        try:
            await asyncio.wait_for(off_loop(self._write, end), _WRITE_S)
        except OSError as error:  # which includes the timeout
            warn(
                f"{self._path} can't be written ({error.strerror or 'no answer'}): if the scheduler"
                " still starts a host for this job, delete the job"
            )

    def recorded_end(self) -> RecordedEnd | None:
        """The end that another host has recorded."""
        return briefly(self._read, None) if self._id else None

    def raise_if_ended(self) -> None:
        """Raises :class:`RunEndedError`.  Blocks."""
        if self._id and (end := self._read()):
            raise RunEndedError(end)
        # A launch in the allocation that was stopped is the user's own, as under salloc.
        requeues = self._slurm.requeues
        if requeues and (end := self._read()) and requeues > end.requeues:
            raise RunEndedError(end)

    async def complete_upload(
        self, end: RecordedEnd, node: int, say: Callable[[str], None]
    ) -> None:
        """The scheduler may end all hosts once this one exits, and the uploader may be dead."""
        if not end.launch:  # it was stopped before its start
            return
        config = replace(self._config.checkpoint, dir=str(self._checkpoints))
        claim = Claim(self._checkpoints, end.launch)
        if not (config.remote and config.remote_end_s > 0 and briefly(claim.exists, False)):
            return
        await assist_last_upload(config, node, say)
        if node > 0:
            return
        log = EventLog(os.devnull, self._config.events.bytes_max)
        holder = Holder(token=end.launch, description=f"run {end.run_id}", launch=end.launch)

        async def upload() -> None:
            await copy_last(
                config, self._checkpoints, end.run_id, log, say, source=claim.path, owner=end.launch
            )

        try:
            if lost := await upload_and_release(config, holder, say, upload):
                say(str(lost))
        finally:
            log.close()

    def _write(self, end: RecordedEnd) -> None:
        if strict_path.exists(self._path):
            return
        self._path.parent.mkdir(exist_ok=True)  # a job may end before its first checkpoint
        # All hosts write at once, and their process ids may be equal.
        temporary = self._path.with_suffix(f".{os.urandom(4).hex()}")
        write_atomically(self._path, msgspec.json.encode(end), temporary)

    def _read(self) -> RecordedEnd | None:
        with suppress(OSError, *BAD_INPUT):
            return msgspec.json.decode(self._path.read_bytes(), type=RecordedEnd)
        with suppress(*BAD_INPUT):
            return msgspec.json.decode(self._uploaded.read(), type=RecordedEnd)
        return None
