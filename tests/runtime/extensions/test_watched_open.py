"""The wrappers that note a set-up's files behave as the built-in functions do."""

import builtins
import io
import os
import traceback
from pathlib import Path

import pytest

from ftrain.runtime.extensions.experiment.reads import FILES_MAX, READS


@pytest.fixture(autouse=True)
def original(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("a.yaml").write_text("a")
    READS.forget()
    unwrapped = builtins.open
    READS.before_script([], watches=True)
    assert builtins.open is not unwrapped
    yield unwrapped
    READS.forget()
    assert builtins.open is io.open is unwrapped


def test_open_is_no_method_as_a_class_attribute():
    class Reader:
        opener = open

    with Reader().opener(file="a.yaml", mode="r") as file:
        assert file.read() == "a"
    assert list(READS.files) == [os.path.abspath("a.yaml")]


def test_a_pickle_gives_the_function_of_the_process_that_loads_it(original):
    recipes = [one.__reduce_ex__(5) for one in (open, os.replace)]  # what pickle stores
    assert [arguments for _, arguments in recipes] == [("io:open",), ("os:replace",)]
    assert recipes[0][0](*recipes[0][1]) is builtins.open
    READS.forget()
    loaded = [load(*arguments) for load, arguments in recipes]
    assert loaded[0] is original
    assert loaded[1] is os.replace


def test_a_set_of_the_built_in_functions_has_the_wrappers(original):
    assert open in {original}
    assert os.rename in os.supports_dir_fd


@pytest.mark.parametrize(("module", "name", "more"), [(io, "open", "r"), (os, "replace", "b.yaml")])
def test_a_failure_ends_in_the_caller_and_is_not_noted(module, name, more):
    with pytest.raises(FileNotFoundError) as error:
        getattr(module, name)("missing.yaml", more)
    assert {one.filename for one in traceback.extract_tb(error.tb)} == {__file__}
    assert not {*READS.files, *READS.written}


def test_descriptors_and_pipes_are_left_to_the_script():
    reader, writer = os.pipe()
    with open(writer, "w") as file:
        file.write("gain: 1")
    os.symlink(f"/dev/fd/{reader}", "pipe.yaml")
    assert Path("pipe.yaml").read_text() == "gain: 1"
    os.close(reader)
    assert not {*READS.files, *READS.written}


def test_a_file_counts_as_it_was_first_read_unless_the_script_has_written_it():
    Path("a.yaml").read_text()
    first = dict(READS.files)
    for name in ("a.yaml", "b.yaml"):
        Path(name).write_text("b")
        Path(name).read_text()
    assert first == READS.files
    assert set(map(os.path.abspath, ("a.yaml", "b.yaml"))) == READS.written


def test_a_dataset_of_many_small_files_is_noted_only_in_part(original):
    for number in range(FILES_MAX + 1):
        Path(str(number)).mkdir()
        original(f"{number}/sample.json", "w").close()
        Path(f"{number}/sample.json").read_text()
    assert len(READS.files) == FILES_MAX
