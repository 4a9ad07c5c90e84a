"""The fleet's collectives work with public names alone, as the manual shows."""

import re
import socket
import threading
from pathlib import Path

import pytest

from ftrain import UsageError
from ftrain.fleet import run_coordinator

PAGE = Path(__file__).parents[3] / "docs/reference/fleet.md"


def test_the_manuals_example_gives_both_members_the_average():
    example = {}
    exec(re.search(r"```python\n(.*?)```", PAGE.read_text(), re.S).group(1), example)
    # Ten steps of the average of 0 and 1.
    assert [weight.tolist() for weight in example["weights"]] == [[5.0] * 4] * 2
    assert "ftrain-fleet" not in {thread.name for thread in threading.enumerate()}


def test_the_port_is_taken_during_the_block_and_free_after_it():
    with run_coordinator("run", b"secret") as address:
        with pytest.raises(UsageError, match=address), run_coordinator("run", b"secret", address):
            pass
        port = int(address.rpartition(":")[2])
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", port))


@pytest.mark.parametrize("bad", [{"secret": b""}, {"secret": "text"}, {"run_id": ""}, {"ranks": 0}])
def test_invalid_arguments_are_refused(bad):
    arguments = {"run_id": "run", "secret": b"secret"} | bad
    with pytest.raises(UsageError, match="run_coordinator needs"), run_coordinator(**arguments):
        pass
