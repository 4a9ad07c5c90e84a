"""The guard against metadata services.  Loopback stands in for one: none is ever aimed at."""

import os
import socket
import subprocess
import sys

import pytest
from locations import TESTS
from metadata_tripwire import guard, polls_real_service

from ftrain.launch.supervisor.cloud_services import METADATA_ENDPOINT

PLANTED = """
import os, socket, subprocess, sys
import pytest
from metadata_tripwire import guard

def test_own_process():
    guard.HOSTS.add("127.0.0.9")
    with pytest.raises(PermissionError):
        socket.getaddrinfo(host="127.0.0.9", port=None)

def test_storage_client():
    socket.create_connection(os.environ["GCE_METADATA_HOST"].split(":")).close()

def test_innocent():
    assert socket.getaddrinfo("127.0.0.1", None)
"""
CHILD = """
import socket, sys
sys.modules["metadata_guard"].HOSTS.add("127.0.0.1")
socket.socket().connect(("127.0.0.1", int(sys.argv[1])))
"""


def test_which_hosts_are_refused():
    own = METADATA_ENDPOINT.removeprefix("http://")
    refused = [own, own.encode(), f"::ffff:{own}", "Metadata.Google.Internal.", "fd00:ec2::254"]
    assert all(map(guard.is_metadata_host, refused))
    assert not any(map(guard.is_metadata_host, ["127.0.0.1", "localhost", "", None]))


def test_which_launches_are_refused():
    assert polls_real_service(["--nnodes=2", "spot=ec2"])
    assert polls_real_service(["spot.cloud=azure", "spot.endpoint="])
    assert not polls_real_service(["spot=ec2", "spot.endpoint=http://127.0.0.1:1"])
    assert not polls_real_service(["spot=other"])


@pytest.mark.parametrize(
    "imports", ["", pytest.param("import torch", marks=pytest.mark.slow)], ids=["cold", "warm"]
)
def test_a_child_is_stopped_before_it_connects(tmp_path, metadata_contacts, imports):
    (tmp_path / "child.py").write_text(imports + CHILD)
    with socket.create_server(("127.0.0.1", 0)) as stand_in:
        command = [sys.executable, "child.py", str(stand_in.getsockname()[1])]
        child = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
        stand_in.setblocking(False)
        with pytest.raises(BlockingIOError):
            stand_in.accept()
    assert "must not contact" in child.stderr
    (attempt,) = metadata_contacts.take()
    assert attempt.startswith("127.0.0.1, by ['child.py'")


def test_other_errors_have_no_frame_of_the_guard():
    with socket.socket() as closed, socket.socket() as link:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(ConnectionRefusedError) as caught:
            link.connect(closed.getsockname())
    assert len(caught.traceback) == 1


@pytest.mark.slow
def test_an_attempt_fails_its_test_even_if_the_error_is_caught(tmp_path):
    (tmp_path / "test_planted.py").write_text(PLANTED)
    variables = {
        "PYTHONPATH": str(TESTS / "support/harness"),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    command = [sys.executable, "-m", "pytest", "-p", "metadata_tripwire"]
    shown = subprocess.run(
        command, cwd=tmp_path, env=os.environ | variables, capture_output=True, text=True
    ).stdout
    assert "3 passed, 2 errors" in shown
    assert "ERROR test_planted.py::test_own_process" in shown
    assert "ERROR test_planted.py::test_storage_client" in shown
