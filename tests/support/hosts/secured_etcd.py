"""An etcd node that asks its clients for certificates and passwords."""

from __future__ import annotations

import base64
import shutil
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
from etcd_server import EtcdNode

from ftrain.comms.store.etcd import EtcdOptions
from ftrain.comms.store.etcd.client import EtcdClient
from ftrain.comms.store.etcd.messages import AUTHENTICATE

USER, PASSWORD = "ftrain", "not-much-of-a-secret"
ROOT_PASSWORD = "none-either"
PREFIX = "/ftrain/job"


def openssl(folder: Path, *arguments: str) -> None:
    if shutil.which("openssl") is None:
        pytest.skip("openssl is not installed")
    subprocess.run(["openssl", *arguments], cwd=folder, check=True, capture_output=True)


def authority(folder: Path, name: str) -> None:
    """``name.pem`` vouches for what it signs with ``name.key``."""
    key = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes")
    names = ("-keyout", f"{name}.key", "-out", f"{name}.pem")
    openssl(folder, "req", "-x509", *key, *names, "-days", "2", "-subj", f"/CN={name}")


def certificate(folder: Path, name: str, by: str, alternative: str = "") -> None:
    key = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes")
    names = ("-keyout", f"{name}.key", "-out", f"{name}.csr")
    openssl(folder, "req", *key, *names, "-subj", f"/CN={name}")
    (folder / "ext").write_text(f"subjectAltName={alternative or 'DNS:' + name}\n")
    signed = ("-CA", f"{by}.pem", "-CAkey", f"{by}.key", "-CAcreateserial", "-extfile", "ext")
    openssl(
        folder, "x509", "-req", "-in", f"{name}.csr", "-out", f"{name}.pem", "-days", "2", *signed
    )


@dataclass
class Secured:
    """A node that asks for certificates and passwords."""

    node: EtcdNode
    folder: Path
    context: ssl.SSLContext

    def options(self, **other: Any) -> EtcdOptions:
        """Those that let a client in, but for ``other``."""
        right = {
            "endpoints": (self.node.endpoint,),
            "prefix": PREFIX,
            "lease_s": 2,
            "ca": str(self.folder / "ca.pem"),
            "certificate": str(self.folder / "client.pem"),
            "key": str(self.folder / "client.key"),
            "user": USER,
            "password": PASSWORD,
        }
        return EtcdOptions(**(right | other))

    def launch(self) -> None:
        self.node.launch(f"{self.node.name}={self.node.peer}")

    def ask(self, path: str, **body: object) -> Any:
        return self.node.ask(path, self.context, **body)

    def add_user(self, name: str) -> None:
        """What an administrator may do at any time."""
        client = EtcdClient(self.options(user="root", password=ROOT_PASSWORD))
        request = AUTHENTICATE.request(name=name, password=PASSWORD)  # has the same two fields
        try:
            client.call(replace(AUTHENTICATE, path="/etcdserverpb.Auth/UserAdd"), request, 5.0)
        finally:
            client.close()


def _text(key: str) -> str:
    return base64.b64encode(key.encode()).decode()


@contextmanager
def secured_etcd(folder: Path) -> Iterator[Secured]:
    """One that runs: a user who may use the keys of one job, and certificates on both sides."""
    authority(folder, "ca")
    authority(folder, "other-ca")
    certificate(folder, "server", "ca", "IP:127.0.0.1")
    certificate(folder, "client", "ca")
    certificate(folder, "stranger", "other-ca")
    files = ("--cert-file", "server.pem", "--key-file", "server.key", "--trusted-ca-file", "ca.pem")
    options = [str(folder / each) if "." in each else each for each in files]
    node = EtcdNode("n0", folder, *options, "--client-cert-auth", scheme="https")
    context = ssl.create_default_context(cafile=str(folder / "ca.pem"))
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # the authorities here have no key usage
    context.load_cert_chain(folder / "client.pem", folder / "client.key")
    found = Secured(node, folder, context)
    try:
        found.launch()
        node.wait(context)
        found.ask("auth/user/add", name="root", password=ROOT_PASSWORD)
        found.ask("auth/user/grant", user="root", role="root")
        found.ask("auth/role/add", name="job")
        keys = {"key": _text(f"{PREFIX}/"), "range_end": _text(f"{PREFIX}0")}
        found.ask("auth/role/grant", name="job", perm={"permType": "READWRITE"} | keys)
        found.ask("auth/user/add", name=USER, password=PASSWORD)
        found.ask("auth/user/grant", user=USER, role="job")
        found.ask("auth/enable")
        yield found
    finally:
        node.kill()
