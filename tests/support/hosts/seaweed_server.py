"""SeaweedFS from conda-forge on loopback. It checks signatures, rights and conditions."""

import fcntl
import json
import shutil
import subprocess
from contextlib import closing
from pathlib import Path

import psutil
import pytest
from locations import ROOT
from s3_server import KEY, SECRET, S3Server, free_port

VERSION = "4.18"
CACHE = ROOT / ".python" / f"seaweedfs-{VERSION}"
READ_ONLY = {"AWS_ACCESS_KEY_ID": "reader", "AWS_SECRET_ACCESS_KEY": SECRET}


def fetch_weed():
    """The server's program, which is unpacked into the cache once. Skips if it can't be had."""
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (CACHE / "complete").exists():
            if not shutil.which("micromamba"):
                pytest.skip("SeaweedFS needs micromamba on the PATH")
            create = ("micromamba", "create", "-qy", "--prefix", CACHE / "conda")
            packages = ("--override-channels", "--channel=conda-forge", f"seaweedfs={VERSION}")
            done = subprocess.run([*create, *packages], capture_output=True, text=True)
            if done.returncode:
                pytest.skip(f"SeaweedFS needs its package from conda-forge: {done.stderr.strip()}")
            (CACHE / "complete").touch()
    return CACHE / "conda/bin/weed"


class SeaweedServer(S3Server):
    """Has a bucket called ``bucket``. With ``read_only_key``, ``READ_ONLY`` may list and read."""

    def __init__(self, folder, *, read_only_key=False):
        super().__init__(folder)
        self._weed = fetch_weed()
        self._rights = {KEY: ["Admin", "Read", "List", "Write"]}
        if read_only_key:
            self._rights[READ_ONLY["AWS_ACCESS_KEY_ID"]] = ["Read", "List"]
        servers = "master", "volume", "filer"
        ports = [f"{server}.port{kind}" for server in servers for kind in ("", ".grpc")]
        self._ports = {name: free_port() for name in (*ports, "s3.port.grpc")}

    def command(self):
        return [
            *(self._weed, "-logtostderr", "server", f"-dir={self.folder}"),
            *("-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"),
            *("-s3", f"-s3.port={self.port}", "-s3.port.iceberg=0"),
            *(f"-{name}={port}" for name, port in self._ports.items()),
            f"-s3.config={self.folder / 's3.json'}",
            *("-master.volumeSizeLimitMB=200", "-volume.max=30", "-volume.minFreeSpace=0"),
        ]

    def start(self):
        import botocore.session

        identities = [
            {"name": key, "actions": may, "credentials": [{"accessKey": key, "secretKey": SECRET}]}
            for key, may in self._rights.items()
        ]
        self.folder.mkdir(parents=True, exist_ok=True)
        (self.folder / "s3.json").write_text(json.dumps({"identities": identities}))
        super().start()
        client = botocore.session.Session().create_client(
            "s3",
            "us-east-1",
            endpoint_url=f"http://127.0.0.1:{self.port}",
            aws_access_key_id=KEY,
            aws_secret_access_key=SECRET,
        )
        with closing(client):
            if not client.list_buckets()["Buckets"]:
                client.create_bucket(Bucket="bucket")
        sockets = psutil.Process(self._process.pid).net_connections()
        assert {one.laddr.ip for one in sockets} == {"127.0.0.1"}, sockets

    def kill(self):
        super().kill()
        for port in (self.port, *self._ports.values()):
            for path in Path("/tmp").glob(f"seaweedfs-*-{port}.sock"):  # no option moves them all
                path.unlink()


@pytest.fixture
def seaweed(tmp_path, s3_credentials):
    """A server that also has the read-only key. The full key is in the environment."""
    server = SeaweedServer(tmp_path / "seaweed", read_only_key=True)
    try:
        server.start()
        yield server
    finally:
        server.kill()
