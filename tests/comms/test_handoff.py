"""The folder through which a job's processes hand files to later ones."""

import ctypes
import os
import tempfile
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from ftrain.comms.errors import RunDirectoryError
from ftrain.comms.files.handoff import Handoff, launch_handoff, run_handoff
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.supervisor.secret_file import shared_secret
from ftrain.launch.supervisor.start import _handoff_notes

NOBODY, STRANGER = 65534, 4321
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as other users")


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
    assert name or "other users may write" in files.problem()
    files.clear_if_untrusted()
    assert files.write("a", b"again")
    assert files.read("a") == b"again"


def test_links_are_not_read(files, tmp_path):
    os.symlink("a", f"{files.path}/link")
    os.symlink(files.path, tmp_path / "link")
    assert files.read("link") is None
    assert Handoff(str(tmp_path / "link")).read("a") is None


@contextmanager
def file_system_user(uid):
    """What an NFS server does to squash root: files get this owner, and no root privileges."""
    set_user = ctypes.CDLL(None).setfsuid
    before = set_user(uid)
    try:
        with mock.patch(
            "ftrain.comms.files.handoff._mapped_owners", set()
        ):  # as in another process
            yield
    finally:
        set_user(before)


@pytest.fixture
def export():
    """A folder that every user can reach and write to, unlike ``tmp_path``."""
    with tempfile.TemporaryDirectory(dir="/tmp") as path:
        os.chmod(path, 0o777)
        yield Path(path)


@needs_root
def test_the_handoff_and_the_secret_work_where_root_is_squashed(export):
    files = Handoff(str(export / "files"))
    with file_system_user(NOBODY):
        assert files.problem(create=True) == ""
        assert files.write("a", b"content")
        files.clear_if_untrusted()
        assert (files.read("a"), files.names()) == (b"content", ["a"])
        assert shared_secret(export) == shared_secret(export)
    owners = {path.name: path.stat().st_uid for path in export.rglob("*")}
    assert owners == dict.fromkeys(("files", "a", "secret"), NOBODY)


@needs_root
@pytest.mark.parametrize(("user", "owner"), [(0, STRANGER), (0, NOBODY), (NOBODY, STRANGER)])
@pytest.mark.parametrize("name", ["files", "files/a"])
def test_another_users_files_are_not_read(export, user, owner, name):
    files = Handoff(str(export / "files"))
    with file_system_user(user):
        assert files.write("a", b"content")
        shared_secret(export)
    os.chmod(export / name, 0o755)
    for path in (export / name, export / "secret"):
        os.chown(path, owner, -1)
    with file_system_user(user):
        assert files.read("a") is None
        if name == "files":
            assert files.problem()
            assert not files.write("b", b"content")
        with pytest.raises(RunDirectoryError, match="the secret file"):
            shared_secret(export)
    assert os.listdir(files.path) == ["a"]


@needs_root
@pytest.mark.parametrize("handoff", [launch_handoff, run_handoff])
def test_a_folder_that_cannot_be_used_is_named_at_launch(export, handoff):
    config = FtrainConfig(launch=replace(FtrainConfig().launch, run_dir=str(export)))
    assert list(_handoff_notes(config, first=False)) == os.listdir(export) == []
    assert list(_handoff_notes(config, first=True)) == []
    assert handoff(config).write("a", b"content")
    os.chown(handoff(config).path, STRANGER, -1)
    for first in (True, False):
        (note,) = _handoff_notes(config, first=first)
        assert note.startswith(f"{handoff(config).path} can't be used (it belongs to user 4321)")


def test_hosts_with_their_own_run_directories_use_the_same_folders():
    def config(run_dir, nnodes):
        base = FtrainConfig()
        launch = replace(base.launch, run_dir=run_dir, nnodes=nnodes)
        return replace(base, launch=launch, checkpoint=replace(base.checkpoint, dir="/shared"))

    for handoff in (launch_handoff, run_handoff):
        assert handoff(config("/one", 2)) == handoff(config("/other", 2))
        assert handoff(config("/one", 1)).path.startswith("/one/state/")
