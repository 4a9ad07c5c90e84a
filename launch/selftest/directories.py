"""The self-test's own directories, inside the user's run and checkpoint directories."""

from __future__ import annotations

import hashlib
import shutil
from contextlib import suppress
from pathlib import Path

from ftrain.comms.environment import default_run_dir
from ftrain.comms.errors import RunDirectoryError
from ftrain.comms.files import strict_path
from ftrain.comms.files.run_files import make_run_directory
from ftrain.configs.schema import FtrainConfig


class Directories:
    """Creates this host's directories, and deletes nothing that it has not created."""

    def __init__(self, config: FtrainConfig) -> None:
        settings = config.launch
        self._runs = Path(settings.run_dir or Path(default_run_dir("selftest")).parent).absolute()
        self._checkpoints = Path(config.checkpoint.dir or self._runs).absolute()
        self._new = [
            path
            for base in (self._runs, self._checkpoints)
            for path in (base, *base.parents)
            if not strict_path.exists(path)
        ]
        port = settings.rdzv_endpoint.rpartition(":")[2]
        job = f"{port} {settings.rdzv_id} {settings.run_id}".encode(errors="replace")
        self.secret = self._runs / f"selftest-secret-{hashlib.sha256(job).hexdigest()[:8]}"
        """For hosts that have no ``FTRAIN_SECRET``, until they have met."""
        self._own: Path | None = None

    def create(self, name: str, node: int) -> None:
        """Make this host's directory in the self-test ``name``; :class:`RunDirectoryError`."""
        own = self._runs / name / f"node-{node}"
        try:
            make_run_directory(own)
        except OSError as error:
            raise RunDirectoryError(
                f"{own} can't be created ({error.strerror}): choose another --run-dir"
            ) from None
        self._own = own
        self._new += [own.parent, self._checkpoints / name]

    @property
    def own(self) -> Path:
        """This host's logs."""
        assert self._own is not None
        return self._own

    @property
    def run(self) -> Path:
        """The launches' run directory.  Each host has its own, so that its injector sees no other
        host's processes."""
        return self.own / "run"

    @property
    def checkpoints(self) -> Path:
        """The launches' checkpoint directory, which the hosts share."""
        return self._checkpoints / self.own.parent.name / "checkpoints"

    def remove_secret(self) -> None:
        """Delete the secret file, and what the wait for the other hosts has left beside it."""
        shutil.rmtree(self.secret, ignore_errors=True)

    def remove(self, *, keep_logs: bool) -> str:
        """Delete the checkpoints and the logs; returns the directory of logs that are kept."""
        if self._own is None:
            return ""
        shutil.rmtree(self.checkpoints, ignore_errors=True)
        if not keep_logs:
            shutil.rmtree(self._own, ignore_errors=True)
            return ""
        for path in self.run.rglob("job*.json*"):  # they hold the secret, and logs get passed on
            path.unlink(missing_ok=True)
        return str(self._own)

    def remove_empty(self) -> None:
        """Delete the parent directories that did not exist before, if nothing is left in them."""
        for path in sorted(self._new, key=lambda one: -len(one.parts)):
            with suppress(OSError):
                path.rmdir()
