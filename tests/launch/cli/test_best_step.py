"""The checkpoint of a trainer's best step is kept, uploaded, listed and exported."""

import asyncio
import json

import pytest
import torch
from small_versions import save, weights

from ftrain.checkpoint.protocol.retention import Retention
from ftrain.checkpoint.remote.place import Place
from ftrain.checkpoint.remote.store import RemoteStore
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.expendable import expendable
from ftrain.configs.schema import CheckpointConfig
from ftrain.launch.cli import main
from ftrain.launch.common.object_store.remote_copies import RemoteCopies

pytestmark = pytest.mark.slow


def steps_in(store):
    return [version.step for version in store.versions()]


@pytest.fixture
def local(tmp_path):
    """Step 20 has replaced step 10 as the best."""
    store = DurableStore(tmp_path / "run/checkpoints")
    for step, best in ((10, 10), (20, 20), (30, 20), (40, 20)):
        save(store, 1, step, rows=4, best_step=best)
    return store


def export(place, out, *options):
    return main(["checkpoints", "export", "--to=torch", *options, str(place), str(out)])


def test_it_outlives_retention_a_full_disk_and_prune_until_a_better_one_comes(local):
    assert expendable(local.survey(), Retention(2), "run", ()) == {(1, 10), (1, 30)}
    assert main(["checkpoints", "prune", "--keep-last=2", str(local.directory)]) == 0
    assert steps_in(local) == [40, 30, 20]
    local.sweep(Retention(1), "run")
    assert steps_in(local) == [40, 20]
    save(local, 1, 50, rows=4, best_step=50)
    local.sweep(Retention(1), "run")
    assert steps_in(local) == [50]


def test_an_earlier_runs_best_step_stays_with_its_pinned_end(local):
    local.pin((1, 40))
    save(local, 1, 50, rows=4)
    local.sweep(Retention(1), "run")
    assert steps_in(local) == [50, 40, 20]


def test_copies_take_it_along_with_the_newest_checkpoint(local, tmp_path):
    uri = (tmp_path / "bucket").as_uri()
    failures = []

    async def copy():
        copies = RemoteCopies(
            CheckpointConfig(remote=uri, remote_keep_last=1),
            local,
            "run",
            on_copied=lambda fields: None,
            on_failed=lambda *failure: failures.append(failure),
            on_told=failures.append,
        )
        try:
            assert await copies.copy_newest()
        finally:
            await copies.close()

    remote = RemoteStore(Place(uri))
    asyncio.run(copy())
    assert steps_in(remote) == [40, 20]
    save(local, 1, 50, rows=4, best_step=50)
    save(local, 1, 60, rows=4, best_step=50)
    asyncio.run(copy())
    assert steps_in(remote) == [60, 50]
    assert not failures


def test_export_offers_it_and_list_marks_it(local, tmp_path, capsys):
    assert export(local.directory, tmp_path / "last.pt") == 0
    assert "the trainer's best model is step 20 of run run: --best" in capsys.readouterr().out
    assert export(local.directory, tmp_path / "best.pt", "--best") == 0
    assert capsys.readouterr().out.splitlines()[-1].startswith("step 20 of run run")
    exported = torch.load(tmp_path / "best.pt", weights_only=True)
    assert torch.equal(exported["layer.weight"], weights(20, 4)["layer.weight"])
    assert main(["checkpoints", "list", "--json", str(local.directory)]) == 0
    listed = json.loads(capsys.readouterr().out)["versions"]
    assert [one["step"] for one in listed if one["best"]] == [20]


def test_export_never_takes_another_step_for_the_best(local, tmp_path, capsys):
    out = tmp_path / "best.pt"
    file = local.find(20).file(1)
    file.write_bytes(bytes(file.stat().st_size))
    assert export(local.directory, out, "--best") != 0
    local.remove([local.find(20)])
    assert export(local.directory, out, "--best") == 2
    assert "that of step 20, which has no checkpoint" in capsys.readouterr().err
    save(local, 1, 50, rows=4)
    assert export(local.directory, out, "--best") == 2
    assert "names no best step" in capsys.readouterr().err
    assert not out.exists()
