"""Hydra 1.3 beside another antlr4 than 4.9, as after installing axolotl."""

import subprocess
import sys

import hydra
import pytest

REMEDY = "pip install 'hydra-core>=1.4.0rc3,<1.5'"
SCRIPT = """
import antlr4.atn.ATNDeserializer as deserializer
deserializer.SERIALIZED_VERSION = 4  # as in antlr4 4.10 and later
from ftrain.launch.cli import doctor, main
print("launch", main(["launch", "train.py"]))
print("filters", main(["launch", "--duplicate-stdout-filters=a", "train.py"]))
doctor._torch = lambda source: []  # it takes seconds
print("doctor", main(["doctor"]))
"""


@pytest.mark.slow
@pytest.mark.skipif(not hydra.__version__.startswith("1.3"), reason="Hydra 1.4 has its own antlr4")
def test_the_commands_give_the_remedy(tmp_path):
    (tmp_path / "train.py").touch()
    command = [sys.executable, "-c", SCRIPT]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert {"launch 2", "filters 2", "doctor 1"} <= set(done.stdout.splitlines())
    for text in "Could not deserialize ATN", REMEDY:
        assert (done.stderr.count(text), done.stdout.count(text)) == (2, 1)
    assert "Traceback" not in done.stderr
