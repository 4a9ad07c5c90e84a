"""Hugging Face datasets, LitData, MosaicML Streaming and WebDataset, compared with plain loops."""

import gc
import json
import os
import shutil
import subprocess
import tempfile
from contextlib import nullcontext
from importlib.util import find_spec
from pathlib import Path

import pytest
from framework_runs import FRAMEWORKS, LIGHTNING_ONLY, killed, plain, start_python
from locations import SCRIPTS
from stream_cases import SIZE, build, numbers, write_files
from stream_positions_job import CASES, SEEDED_FROM_THE_CLOCK

from ftrain.runtime.state.data.opening import open_data

JOB = "streams_job.py"
REPLAYS = "a restart will load the epoch again"
INEXACT = "batches into an epoch will repeat or leave out samples"
MISMATCH = "could not reproduce"
# Every warning that a case draws, by a part of its reason.
SAID = {
    "huggingface": {REPLAYS: "omits its shuffle buffer"},
    "huggingface-persistent": {REPLAYS: "omits its shuffle buffer"},
    "huggingface-stateful": {INEXACT: "torch's DataLoader, which is replayed exactly"},
    "huggingface-stateful_workers": {INEXACT: "omits its shuffle buffer"},
    "huggingface-stateful_far": {INEXACT: "shuffle buffer", MISMATCH: "leave out shuffle()"},
    "litdata-torch": {REPLAYS: "StreamingDataLoader"},
    "litdata-combined_threads": {INEXACT: "backend='process'"},
    "litdata-lanes": {INEXACT: "leave out num_lanes"},
    "mosaic-torch": {REPLAYS: "StreamingDataLoader"},
    "mosaic-noisy_far": {MISMATCH: "omits the random numbers of transforms"},
    **{name: {REPLAYS: "with_epoch()"} for name in CASES if name.startswith("webdataset")},
    "webdataset-system_seed": {"will not reproduce": "ResampledShards", MISMATCH: "Resampled"},
}

pytestmark = pytest.mark.slow
# For ``warm_imports``. LitData itself can't be stored: its import creates a semaphore.
STREAMING = ("arrow_caches", "datasets", "datasets.distributed", "torchdata.stateful_dataloader")
STREAMING += ("transformers.feature_extraction_utils", "transformers.tokenization_utils_base")
STREAMING += ("boto3", "requests")


@pytest.fixture
def warm(warm_imports, library):
    with nullcontext() if library == "webdataset" else warm_imports(*STREAMING):
        yield


@pytest.fixture(autouse=True)
def _own_mosaic_names(monkeypatch):
    number = 10**7 + os.getpid()
    monkeypatch.setenv("MOSAIC_FIRST_PREFIX", f"{number}000")
    yield
    for lock in Path(tempfile.gettempdir()).glob(f"{number}???_*_filelock"):
        lock.unlink()
    assert not list(Path("/dev/shm").glob(f"*{number}???_*"))


def read_positions(folder, library, *cases):
    """Writes the library's files into ``folder``; returns the results of these cases."""
    package = {"litdata": "litdata", "mosaic": "streaming"}.get(library)
    if package and not os.environ.get("CI") and find_spec(package) is None:
        pytest.skip("needs `pip install --no-deps -r .ci/requirements-no-deps.txt`")
    (folder / "train.py").write_text((SCRIPTS / "frameworks/stream_positions_job.py").read_text())
    shutil.copy(SCRIPTS / "frameworks/stream_cases.py", folder)
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with start_python(folder, library, *cases, **output) as job:
        try:
            shown = job.communicate(timeout=280)[0]
        finally:
            job.kill()
    assert job.returncode == 0, shown
    return json.loads((folder / "positions.json").read_text())


def epochs_of(batches):
    return [[x for epoch, batch, *_ in batches if epoch == one for x in batch] for one in range(3)]


@pytest.mark.end_to_end
@pytest.mark.parametrize("library", ["huggingface", "litdata", "mosaic", "webdataset"])
def test_a_restart_continues_the_plain_loop_or_says_why_not(tmp_path, warm, library):
    cases = [name for name in CASES if name.startswith(library)]
    results = read_positions(tmp_path, library, *cases)
    for case in cases:
        found, reasons = results[case], SAID.get(case, {})
        assert "error" not in found, f"{case}: {found['error']}"
        for said in found["said"]:
            assert any(kind in said and why in said for kind, why in reasons.items()), (case, said)
        assert all(any(kind in said for said in found["said"]) for kind in reasons), case
        assert (found["restarted"] == found["expected"]) != (MISMATCH in reasons), case
        if case in SEEDED_FROM_THE_CLOCK:
            epochs = epochs_of(found["expected"])
            assert epochs[0] != epochs[1] != epochs[2], case
            assert "resampled" in case or sorted(epochs[1]) == list(range(SIZE))


@pytest.mark.filterwarnings("ignore")  # WebDataset leaves its files open
def test_ranks_and_replica_groups_resample_other_shards(tmp_path):
    write_files("webdataset", tmp_path)
    drawn = []
    for rank, group in ((0, 0), (0, 0), (1, 0), (0, 1)):
        loader = build("webdataset", tmp_path, order="resampled")
        position = open_data(loader, 1, os.getpid(), rank=rank, world_size=2)
        position.join_group(group)
        drawn.append(str([numbers(position.next()) for _ in range(5)]))
    del loader, position
    gc.collect()
    assert drawn[0] == drawn[1]
    assert len(set(drawn)) == 3


def test_shards_that_are_taken_from_a_directory_draw_a_warning(tmp_path):
    import webdataset

    stream = webdataset.DataPipeline(webdataset.shardlists.DirectoryShardList(f"{tmp_path}/"))
    with pytest.warns(UserWarning, match="will not reproduce.*list the shards"):
        open_data(stream, None, os.getpid())


# An epoch has 6 to 8 steps: back to the end of the first, and into a later one.
KILLS = [["step", 9], ["step", 17]]
# Beyond reloaded_max batches, a restart has only the loader's own position.
LOOPS = {
    "huggingface": {"loader": {"workers": 2}},
    "litdata": {"loader": {"workers": 2}, "reloaded_max": 0},
    "mosaic": {"loader": {"workers": 2, "persistent": True, "cache": "cache"}, "reloaded_max": 2},
    "webdataset": {"loader": {"workers": 2, "persistent": True}},
}


def assert_kills_change_nothing(folder, library, **options):
    read_positions(folder, library)
    options |= {"library": library, "files": str(folder)}
    expected = plain(folder / "plain", JOB, **options)
    assert (
        killed(folder / "killed", JOB, KILLS, snapshots=["snapshot.every_steps=5"], **options)
        == expected
    )
    return expected[0]


@pytest.mark.end_to_end
@pytest.mark.parametrize("library", LOOPS)
def test_kills_change_nothing(tmp_path, warm, library):
    found = assert_kills_change_nothing(tmp_path, library, loop="own_loop", **LOOPS[library])
    epochs = epochs_of(found["seen"])
    assert epochs[0] != epochs[1] != epochs[2]


@pytest.mark.end_to_end
def test_trainer_on_a_shuffled_datasets_stream(tmp_path, warm_imports):
    with warm_imports(*FRAMEWORKS):
        found = assert_kills_change_nothing(tmp_path, "huggingface", loop="trainer")
    assert found["steps"] == 18


@pytest.mark.end_to_end
def test_lightning_on_litdata(tmp_path, warm_imports):
    options = {"loop": "lightning", "loader": {"workers": 1}, "reloaded_max": 0}
    with warm_imports(*LIGHTNING_ONLY):
        assert assert_kills_change_nothing(tmp_path, "litdata", **options)["steps"] == 18
