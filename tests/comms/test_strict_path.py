"""Lookups that answer as pathlib does, but raise if the file system can't tell."""

import errno
import os
from unittest import mock

import pytest

from ftrain.comms.files import strict_path

LOOKUPS = ("exists", "is_dir", "is_file", "is_symlink")


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "folder").mkdir()
    for name in ("file", ".hidden", "folder/run.json"):
        (tmp_path / name).touch()
    for name, target in (("link", "folder"), ("broken", "missing"), ("loop", "loop")):
        (tmp_path / name).symlink_to(target)
    return tmp_path


def failing(call, number):
    return mock.patch.object(os, call, side_effect=OSError(number, os.strerror(number)))


@pytest.mark.parametrize("lookup", LOOKUPS)
def test_the_answers_are_those_of_pathlib(folder, lookup):
    for name in ("file", "folder", "link", "broken", "loop", "missing", "file/inner", "a\0b"):
        path = folder / name
        assert getattr(strict_path, lookup)(path) == getattr(path, lookup)(), name


@pytest.mark.parametrize("lookup", LOOKUPS)
@pytest.mark.parametrize("number", [errno.EIO, errno.ESTALE, errno.EACCES, errno.ETIMEDOUT])
def test_an_error_is_raised(folder, lookup, number):
    with pytest.raises(OSError, match=os.strerror(number)), failing("stat", number):
        getattr(strict_path, lookup)(folder / "file")


@pytest.mark.parametrize("pattern", ["*", "f[a-i]*", "*/run.json", "folder/*.*", "missing/*"])
def test_glob_finds_what_pathlib_finds(folder, pattern):
    assert sorted(strict_path.glob(folder, pattern)) == sorted(folder.glob(pattern))


@pytest.mark.parametrize("call", ["listdir", "stat"])
def test_glob_raises_unless_a_folder_is_closed(folder, call):
    with pytest.raises(OSError, match=os.strerror(errno.ESTALE)), failing(call, errno.ESTALE):
        list(strict_path.glob(folder, "*/run.json"))
    with failing(call, errno.EACCES):
        found = list(strict_path.glob(folder, "*/run.json"))
    assert found == []
