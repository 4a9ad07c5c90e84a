"""Hydra 1.3 beside another antlr4 than 4.9, as after installing axolotl."""

import subprocess
import sys

import hydra
import pytest

SCRIPT = """
import antlr4.atn.ATNDeserializer as deserializer
deserializer.SERIALIZED_VERSION = 4  # as in antlr4 4.10 and later
from ftrain import UsageError
from ftrain.launch.cli import doctor, main
print("launch", main(["launch", "train.py"]))
print("filters", main(["launch", "--duplicate-stdout-filters=a", "train.py"]))
doctor._torch = lambda source: []  # it takes seconds
print("doctor", main(["doctor"]))
from ftrain.runtime.session import environment_with
try:
    environment_with(["seed=1"])
except UsageError as error:
    print("Session", error)
"""


@pytest.mark.slow
@pytest.mark.skipif(not hydra.__version__.startswith("1.3"), reason="Hydra 1.4 has its own antlr4")
def test_each_way_in_gives_the_remedy(tmp_path):
    (tmp_path / "train.py").touch()
    command = [sys.executable, "-c", SCRIPT]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert {"launch 2", "filters 2", "doctor 1"} <= set(done.stdout.splitlines())
    for shown in done.stderr, done.stdout:
        assert shown.count("Could not deserialize ATN") == 2
        assert shown.count("pip install 'hydra-core>=1.4.0rc3,<1.5'") == 2
    assert "Traceback" not in done.stderr
