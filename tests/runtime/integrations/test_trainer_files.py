"""A restore brings back the trainer's own checkpoints, and leaves other files alone."""

import errno
import os
import shutil
from pathlib import Path

import pytest

from ftrain.runtime.integrations.trainer_files import Journal


@pytest.fixture
def out(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "out").mkdir()
    return tmp_path / "out"


def journal(folder="run"):
    """As a new process has it."""
    return Journal(Path(folder).absolute(), "launch")


def write(path, step):
    """The modification time is explicit, because the clock of a file system is coarse."""
    path.unlink(missing_ok=True)
    path.write_text(str(step))
    os.utime(path, (step, step))


def rotate(out, steps, restorable):
    """Change ``n`` happens in step ``n``: it writes the file ``n`` and deletes the previous one."""
    for step in steps:
        paths = [out / str(step), out / str(step - 1)]
        with journal().changing(step, step - 1, restorable, map(str, paths)):
            write(paths[0], step)
            paths[1].unlink(missing_ok=True)


def files(out):
    return {one.name: one.is_file() and one.read_text() for one in out.iterdir()}


@pytest.mark.parametrize("step", [2, 6])
def test_only_what_the_newest_checkpoint_and_snapshot_need_is_kept(out, step):
    rotate(out, range(1, 3), [0])
    rotate(out, range(3, 7), [2])
    rotate(out, range(7, 20), [2, 6])
    # The last snapshot of a run also includes what is written after its step.
    assert sorted(one.read_text() for one in Path("run").glob("*.old")) == ["2", "3", "6", "7"]
    assert journal().undo(step, ["out"]) == []
    assert files(out) == {str(step): str(step)}


def test_a_return_to_an_older_checkpoint_leaves_the_files(out):
    rotate(out, range(1, 9), [5])
    assert journal().undo(2, ["out"]) == []
    assert files(out) == {"8": "8"}
    assert os.listdir("run") == ["journal.json"]


@pytest.mark.parametrize("name", ["2", "4"], ids=["deleted", "created"])
def test_a_file_that_another_run_has_written_since_is_left_alone(out, name):
    rotate(out, range(1, 5), [2])
    write(out / name, 99)
    journal().undo(2, ["out"])
    assert files(out) == {"2": "2", name: "99"}


def test_a_copied_run_does_not_touch_the_original(out):
    rotate(out, range(1, 5), [2])
    shutil.copytree("run", "copy")
    journal("copy").undo(2, ["other"])
    assert files(out) == {"4": "4"}
    journal().undo(2, ["out"])
    assert files(out) == {"2": "2"}


def test_a_copied_run_leaves_the_backups_beside_the_originals_files(out, monkeypatch):
    def link_nearby(source, target, **options):
        if "run" in Path(target).parts:
            raise OSError(errno.EXDEV, "Invalid cross-device link")
        link(source, target, **options)

    link = os.link
    monkeypatch.setattr(os, "link", link_nearby)
    rotate(out, range(1, 5), [2])
    shutil.copytree("run", "copy")
    copied = journal("copy")
    copied.disown_outside(["other"])
    copied.undo(2, ["other"])
    assert journal().undo(2, ["out"]) == []
    assert (out / "2").read_text() == "2"


def test_a_kill_inside_a_change(out):
    (old := out / "checkpoint-1").mkdir()
    write(old / "weights", 1)
    write(old / "state", 1)
    os.utime(old, (1, 1))
    with journal().changing(1, 1, [1], [str(old)], new=[str(new := out / "checkpoint-2")]):
        new.mkdir()
        write(new / "weights", 2)
        (old / "state").unlink()
        journal().undo(0, ["out"])
        assert os.listdir(out) == ["checkpoint-1"]
        assert files(old) == {"weights": "1", "state": "1"}
        assert old.stat().st_mtime == 1  # Trainer rotates by it


def test_complete_checkpoints_are_moved_aside_until_the_run_has_passed_them(out):
    def undo(number):
        (restored := journal()).undo(number, ["out"])
        return {Path(path).name: Path(to).read_text() for path, to in restored.moved.items()}

    def aside():
        return sorted(one.read_text() for one in Path("run").glob("*.undone"))

    rotate(out, range(1, 7), [2])
    assert undo(2) == {"6": "6"}
    rotate(out, range(3, 5), [2])
    assert undo(2) == {"4": "4"}
    assert aside() == ["4", "6"]
    rotate(out, range(3, 6), [2, 5])
    rotate(out, range(6, 9), [5])
    assert undo(5) == {"8": "8"}
    assert aside() == ["6", "8"]
    assert files(out) == {"5": "5"}


@pytest.mark.parametrize("last_file", ["weights", "trainer_state.json"])
def test_a_kill_after_a_checkpoints_last_file_leaves_it_complete(out, last_file):
    with journal().changing(1, 1, [1], new=[str(new := out / "checkpoint-2")]):
        new.mkdir()
        write(new / last_file, 2)
        (restored := journal()).undo(0, ["out"])
    assert not os.listdir(out)
    expected = [] if last_file == "weights" else [{last_file: "2"}]
    assert [files(Path(path)) for path in restored.moved.values()] == expected


def test_a_checkpoint_on_another_file_system_is_moved_into_a_folder_beside_it(out, monkeypatch):
    def rename(source, target, rename=os.rename):
        if not Path(target).is_relative_to(out):
            raise OSError(errno.EXDEV, "Invalid cross-device link")
        rename(source, target)

    monkeypatch.setattr(os, "rename", rename)
    rotate(out, range(1, 5), [2])
    journal().undo(2, ["out"])
    assert files(out) == {"2": "2", "_ftrain_replaced": False}
    assert files(out / "_ftrain_replaced") == {"4-4.undone": "4"}


@pytest.mark.parametrize("copy", [True, False])
def test_a_file_that_is_overwritten_in_place(out, copy):
    write(best := out / "best", 1)
    with journal().changing(1, 1, [1], [str(best)], copy=copy):
        best.write_text("2")
    assert journal().undo(0, ["out"]) == []
    assert files(out) == {"best": "1" if copy else "2"}


@pytest.mark.parametrize("has_links", [True, False])
def test_the_files_are_on_another_file_system(out, monkeypatch, has_links):
    def link(source, target, link=os.link, **options):
        if not (has_links and Path(target).is_relative_to(out)):
            raise OSError(errno.EXDEV, "Invalid cross-device link")
        link(source, target, **options)

    monkeypatch.setattr(os, "link", link)
    rotate(out, range(1, 5), [2])
    assert journal().undo(2, ["out"]) == ([] if has_links else [str(out / "2")])
    assert files(out) == ({"2": "2"} if has_links else {})
