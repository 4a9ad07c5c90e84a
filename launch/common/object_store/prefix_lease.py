"""Takes, renews and releases a job's ownership of ``checkpoint.remote``.

The first host's supervisor takes it, and renews it during the download.  The coordinator renews it
while the job runs.  The supervisor that leads the last upload renews it then, and releases it.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path

from ftrain.checkpoint.remote.client import StoreClient
from ftrain.checkpoint.remote.protocol.limits import Limits
from ftrain.checkpoint.remote.protocol.messages import StoreHeld, StoreHold
from ftrain.checkpoint.remote.protocol.ownership import (
    LEASE_S,
    RENEW_EVERY_S,
    Holder,
    OwnerRecord,
    OwnerState,
)
from ftrain.comms.errors import DivergedError, FtrainError, PrefixOwnedError, StoreUnreachableError
from ftrain.comms.host.process import pid_namespace
from ftrain.comms.job import JobSpec
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.common.output.host_names import host_name

_POLL_S = 1.0
_REQUEST_S_MAX = 600.0
_BRIEF_S = 5.0  # for a request that delays the job's end
_RELEASE_ATTEMPTS = 3
_RELEASE_PAUSE_S = 0.25
_KEY_ROUNDS = 100_000  # whoever reads the bucket must not be able to try secrets quickly
# A renewal that hangs has to be repeated within the lease.
_RENEWING = Limits(connect_timeout_s=5.0, request_timeout_s=10.0, attempts=1)


def new_token() -> str:
    """The token of a new launch.  With etcd it becomes the launch's identifier."""
    return str(time.time_ns())


def job_token(job: JobSpec, launch: str) -> str:
    """The job's token, on any host that may coordinate it; "" without an object store."""
    if not job.config.checkpoint.remote:
        return ""
    return launch if job.election else job.remote_owner


def new_holder(config: FtrainConfig, run_dir: Path, secret: str, token: str) -> Holder:
    """Describe the launch that this process supervises.  Blocks."""
    settings = config.launch
    path = os.fsencode(run_dir).decode(errors="replace")
    holder = Holder(token=token, description=f"{path} on {host_name()}")
    if settings.nnodes > 1 and not settings.local_nodes:
        # Only one launch can listen at the endpoint, or win the election.
        meeting = settings.rdzv_endpoint or settings.rdzv_id or settings.run_id
        key = hashlib.pbkdf2_hmac("sha256", secret.encode(), ascii(meeting).encode(), _KEY_ROUNDS)
        # The survivors of the coordinator's host wait before they save, and nobody renews then.
        return replace(holder, lock=key.hex(), lease_s=LEASE_S + settings.rejoin_timeout_s)
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        lock = (run_dir / "lock").stat()
    except OSError:
        return holder  # a relaunch then waits for the lease
    name = f"{boot} {lock.st_dev} {lock.st_ino}"
    return replace(holder, lock=name, pid_space=pid_namespace(), pid=os.getpid())


def job_holder(job: JobSpec, launch: str) -> Holder:
    """Describe a launch that has started.  Blocks."""
    holder = new_holder(job.config, Path(job.run_dir), job.secret, job_token(job, launch))
    description = f"run {job.run_id} in {holder.description}, pid {job.front_pid}"
    return replace(holder, description=description, launch=launch, pid=job.front_pid)


class PrefixLease:
    """Holds ``uri`` for the checkpoints in ``directory``; ``say`` gets lines for the user.

    It has a worker of its own, so that no transfer delays a renewal.  One that is ``starting`` a
    launch has the timeouts and retries of a download.
    """

    def __init__(
        self,
        uri: str,
        directory: Path,
        holder: Holder,
        say: Callable[[str], None],
        *,
        starting: bool = False,
    ) -> None:
        limits = Limits() if starting else _RENEWING
        self._client = StoreClient(uri, limits, say, low_priority=False, owner=holder.token)
        self._request = StoreHold(holder, str(directory), running=not starting)
        self._say = say

    async def take(self, state: OwnerState = OwnerState.RUNNING) -> StoreHeld:
        """Take or renew the lease.  Waits while it is not known whether another owner is alive.

        Raises PrefixOwnedError if it is, DivergedError, and the store's errors.
        """
        request = replace(self._request, state=state)
        seen: OwnerRecord | None = None
        seen_s = 0.0
        while (record := (answer := await self._ask(request)).obstacle) is not None:
            other = record.holder
            if seen is not None and record.runs_since(seen):
                raise PrefixOwnedError(
                    f"{self._client.name} is in use by another job ({other.description}): stop that"
                    " job, or give this one its own checkpoint.remote"
                )
            # This host's clock ends the wait if the store's was set back.
            is_silent = record == seen and time.monotonic() - seen_s > other.lease_s
            if is_silent or self._has_exited(other):
                request = replace(request, dead_revision=record.revision)
                continue
            if seen is None:
                self._say(
                    f"another job ({other.description}) was using {self._client.name} a moment ago:"
                    f" taking over when it ends, or has been silent for {other.lease_s:g} s"
                )
            if record != seen:
                seen = record
                seen_s = time.monotonic()
            await asyncio.sleep(_POLL_S)
        if answer.unenforced:
            self._say(
                f"warning: {self._client.name} does not enforce conditional writes, so two jobs"
                " that overlap may damage each other's uploads: never give two jobs this"
                " checkpoint.remote at the same time"
            )
        return answer

    async def keep(self, state: Callable[[], OwnerState]) -> FtrainError:
        """Renew the lease, through any outage; returns the error once another job is in the way."""
        while (error := await self.renew(state(), None)) is None:
            await asyncio.sleep(RENEW_EVERY_S)
        return error

    @asynccontextmanager
    async def kept(self, state: OwnerState) -> AsyncIterator[None]:
        """Renew the lease during the block, whose own requests fail if it is lost."""

        async def keep() -> None:
            await asyncio.sleep(RENEW_EVERY_S)
            await self.keep(lambda: state)

        task = asyncio.create_task(keep())
        try:
            yield
        finally:
            task.cancel()
            await asyncio.wait([task])

    async def renew(
        self, state: OwnerState, timeout_s: float | None = _BRIEF_S
    ) -> FtrainError | None:
        """Try :meth:`take`; returns the error only if another job is in the way."""
        with suppress(FtrainError, TimeoutError):  # the uploads report a store that fails
            try:
                work = self._release() if state is OwnerState.RELEASED else self.take(state)
                await asyncio.wait_for(work, timeout_s)
            except (PrefixOwnedError, DivergedError) as error:
                return error
        return None

    async def aclose(self) -> None:
        """End the worker.  The lease runs on."""
        await self._client.close()

    async def _release(self) -> StoreHeld:
        """No later renewal repeats a release, so it gets several attempts."""
        for _ in range(_RELEASE_ATTEMPTS - 1):
            with suppress(StoreUnreachableError):
                return await self.take(OwnerState.RELEASED)
            await asyncio.sleep(_RELEASE_PAUSE_S)
        return await self.take(OwnerState.RELEASED)

    async def _ask(self, request: StoreHold) -> StoreHeld:
        answer = await self._client.ask(request, _REQUEST_S_MAX)
        assert isinstance(answer, StoreHeld)
        return answer

    def _has_exited(self, other: Holder) -> bool:
        if other.pid_space and other.pid_space == self._request.holder.pid_space:
            try:
                os.kill(other.pid, 0)
            except OSError as error:
                return isinstance(error, ProcessLookupError)
        return False
