"""A pytest plugin that fails a test which would contact a cloud's metadata service.

Python code is stopped by warm_start/metadata_guard.py.  Storage clients in Rust and C++ have their
own sockets, so their variables point them at a port on loopback, which never answers.
"""

import os
import runpy
import socket
import tempfile
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
from locations import TESTS

guard = SimpleNamespace(**runpy.run_path(str(TESTS / "warm_start/metadata_guard.py")))
_HOST_VARIABLES = ("GCE_METADATA_HOST", "GCE_METADATA_ROOT", "GCE_METADATA_IP")
_URL_VARIABLES = (
    *("AWS_METADATA_ENDPOINT", "AZURE_MSI_ENDPOINT"),  # obstore
    *("AWS_EC2_METADATA_SERVICE_ENDPOINT", "AZURE_POD_IDENTITY_AUTHORITY_HOST"),  # vendors' SDKs
)
_CONTAINER_VARIABLES = (
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "IDENTITY_ENDPOINT",
)
_TRIPWIRE = pytest.StashKey()


class Tripwire:
    """Collects the attempts of this process and of all that it starts."""

    def __init__(self):
        descriptor, os.environ[guard.LOG] = tempfile.mkstemp(prefix="metadata-contacts-")
        self._log = os.fdopen(descriptor)
        self._path = Path(os.environ[guard.LOG])
        self._path.chmod(0o622)  # some tests launch as another user
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._listener.setblocking(False)
        address = "{}:{}".format(*self._listener.getsockname())
        os.environ.update(dict.fromkeys(_HOST_VARIABLES, address))
        os.environ.update(dict.fromkeys(_URL_VARIABLES, f"http://{address}"))
        os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
        for name in _CONTAINER_VARIABLES:
            os.environ.pop(name, None)

    def take(self):
        """The attempts since the last call."""
        found = self._log.read().splitlines()
        with suppress(BlockingIOError):
            while True:
                self._listener.accept()[0].close()
                found.append("a storage client without credentials")
        return sorted(set(found))

    def close(self):
        self._listener.close()
        self._log.close()
        self._path.unlink()


def polls_real_service(tokens):
    """Whether a launch with these overrides would poll a cloud's own address."""
    values = dict(str(token).partition("=")[::2] for token in tokens)
    cloud = values.get("spot.cloud", values.get("spot"))
    return cloud in ("ec2", "google", "azure") and not values.get("spot.endpoint")


def pytest_configure(config):
    guard.install()
    config.stash[_TRIPWIRE] = Tripwire()
    config.add_cleanup(config.stash[_TRIPWIRE].close)


@pytest.fixture(autouse=True)
def metadata_contacts(request):
    """Fails the test for each attempt that the test has not taken itself."""
    tripwire = request.config.stash[_TRIPWIRE]
    yield tripwire
    if found := tripwire.take():
        pytest.fail(f"tried to reach a metadata service: {'; '.join(found)}", pytrace=False)
