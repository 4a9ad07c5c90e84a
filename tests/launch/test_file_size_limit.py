"""Every error that `ulimit -f` causes names the limit and the remedy."""

import resource
from contextlib import contextmanager

import pytest

from ftrain.checkpoint.file_io.directory import explained
from ftrain.checkpoint.file_io.files import NewFile
from ftrain.comms.errors import MemoryShortError, RunDirectoryError, UsageError
from ftrain.comms.monitoring.telemetry import FILE_BYTES
from ftrain.configs.schema import LaunchConfig
from ftrain.launch.common.validation.size_limits import require_supported_size
from ftrain.snapshot.memory import Region


@contextmanager
def limited(nbytes):
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (nbytes, before[1]))
    try:
        yield f"ulimit -f limits each file to {nbytes >> 10} KiB.*`ulimit -f unlimited`"
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


def test_a_launch_is_refused_only_if_no_rank_could_start():
    with limited(FILE_BYTES - 1024) as advice, pytest.raises(UsageError, match=advice):
        require_supported_size(LaunchConfig())
    with limited(FILE_BYTES):
        require_supported_size(LaunchConfig())


def test_a_snapshot_or_checkpoint_above_the_limit(tmp_path):
    nbytes = 2 * FILE_BYTES
    with limited(FILE_BYTES) as advice:
        with pytest.raises(MemoryShortError, match=advice):
            Region.create("slot", nbytes)
        with (
            pytest.raises(RunDirectoryError, match=advice),
            explained(tmp_path, nbytes),
            NewFile(tmp_path / "rank0.seg", nbytes) as file,
        ):
            file.write_at(FILE_BYTES, bytes(4096))
