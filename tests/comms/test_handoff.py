"""The folder through which a job's processes hand files to later ones."""

import os
from dataclasses import replace

import pytest

from ftrain.comms.handoff import Handoff, launch_handoff, run_handoff
from ftrain.configs.schema import FtrainConfig


@pytest.fixture
def files(tmp_path):
    files = Handoff(str(tmp_path / "new" / "files"))
    assert files.read("a") is None
    assert files.names() == []
    assert files.write("a", b"first")
    return files


def test_files_are_replaced_listed_and_removed(files):
    assert files.write("a", b"second")
    assert files.write("ab", b"")
    assert files.write("b", b"third")
    assert [files.read(name) for name in files.names("a")] == [b"second", b""]
    files.remove("a")
    files.remove("a")
    files.clear_if_untrusted()
    assert sorted(os.listdir(files.path)) == ["ab", "b"]
    files.clear()
    assert not os.path.exists(files.path)


@pytest.mark.parametrize("size", [0, 2, 4, 7, 20])
def test_a_damaged_file_is_missing(files, size):
    os.truncate(f"{files.path}/a", size)
    assert files.read("a") is None


def test_a_failed_write_leaves_nothing(files):
    os.mkdir(f"{files.path}/folder")
    assert not files.write("folder", b"content")
    assert sorted(os.listdir(files.path)) == ["a", "folder"]
    assert not Handoff(f"{files.path}/a/below").write("a", b"content")


@pytest.mark.parametrize("name", ["", "a"])
@pytest.mark.parametrize("mode", [0o720, 0o702])
def test_what_others_can_write_is_not_read(files, name, mode):
    os.chmod(f"{files.path}/{name}", mode)
    assert files.read("a") is None
    files.clear_if_untrusted()
    assert files.write("a", b"again")
    assert files.read("a") == b"again"


def test_links_and_another_users_files_are_not_read(files, tmp_path, monkeypatch):
    os.symlink("a", f"{files.path}/link")
    os.symlink(files.path, tmp_path / "link")
    assert files.read("link") is None
    assert Handoff(str(tmp_path / "link")).read("a") is None
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    assert files.read("a") is None
    assert not files.write("b", b"content")


def test_hosts_with_their_own_run_directories_use_the_same_folders():
    def config(run_dir, nnodes):
        base = FtrainConfig()
        launch = replace(base.launch, run_dir=run_dir, nnodes=nnodes)
        return replace(base, launch=launch, checkpoint=replace(base.checkpoint, dir="/shared"))

    for handoff in (launch_handoff, run_handoff):
        assert handoff(config("/one", 2)) == handoff(config("/other", 2))
        assert handoff(config("/one", 1)).path.startswith("/one/state/")
