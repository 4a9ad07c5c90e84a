"""TLS and authentication: who may, who may not, and the sentences for it."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from secured_etcd import Secured, secured_etcd
from store_samples import Heard, won

from ftrain.comms.errors import ConfigError, StoreRefusedError, StoreUnreachableError
from ftrain.comms.store.base import Leader
from ftrain.comms.store.etcd import EtcdOptions, open_etcd

pytestmark = pytest.mark.slow


@pytest.fixture
def secured(tmp_path: Path) -> Iterator[Secured]:
    with secured_etcd(tmp_path) as found:
        yield found


def ask_once(options: EtcdOptions, timeout_s: float = 30) -> None:
    store = open_etcd(options)
    try:
        store.leader(timeout_s)
    finally:
        store.close()


@pytest.mark.waits
def test_a_term_with_certificates_and_passwords(secured: Secured) -> None:
    """Tokens end when the node starts again, and when an administrator changes something."""
    store, other = open_etcd(secured.options()), open_etcd(secured.options())
    try:
        heard = Heard()
        watch = other.watch_leader(heard)
        term = won(store, "a:1")
        term.save(b"1")
        heard.wait_for(Leader("a:1", term.number))
        secured.add_user("new")
        term.save(b"2")
        secured.node.kill()
        secured.launch()
        term.save(b"3")
        assert term.load() == b"3"
        time.sleep(3.0)  # longer than a lease: there is nothing to wait for when all is well
        assert term.assured_s() > 0
        assert not term.lost.is_set()
        term.resign()
        heard.wait_for(None)
        later = won(other, "b:1")
        heard.wait_for(Leader("b:1", later.number))
        assert watch.trouble is None
    finally:
        store.close()
        other.close()


@pytest.mark.waits
def test_who_may_not_gets_a_sentence(secured: Secured) -> None:
    folder = secured.folder
    cases: list[tuple[dict[str, Any], type[Exception], str]] = [
        ({"password": "wrong"}, StoreRefusedError, "does not take the password of user 'ftrain'"),
        ({"user": "nobody"}, StoreRefusedError, "does not take the password of user 'nobody'"),
        ({"prefix": "/other"}, StoreRefusedError, "begins with /other/"),
        ({"ca": str(folder / "other-ca.pem")}, StoreRefusedError, "has a certificate that .*other"),
        (
            {
                "certificate": str(folder / "stranger.pem"),
                "key": str(folder / "stranger.key"),
            },
            StoreUnreachableError,
            "can't agree on TLS",
        ),
        (
            {"ca": "", "certificate": "", "key": ""},
            StoreUnreachableError,
            "did not answer within 3 s.*if it uses TLS, set store.ca",
        ),
        ({"certificate": "", "key": ""}, StoreUnreachableError, "set store.certificate and"),
        ({"ca": str(folder / "missing.pem")}, ConfigError, "missing.pem can't be read"),
    ]
    for wrong, kind, said in cases:
        with pytest.raises(kind, match=said) as caught:
            ask_once(secured.options(**wrong), 3 if kind is StoreUnreachableError else 30)
        print(caught.value)
        assert "\n" not in str(caught.value)
        assert len(str(caught.value)) < 400


def test_who_gives_no_name_is_the_one_of_the_certificate(secured: Secured) -> None:
    """etcd takes the certificate's common name for the user; there is none called so."""
    with pytest.raises(StoreRefusedError, match="does not let user"):
        ask_once(secured.options(user="", password=""))


def test_grpc_says_nothing_of_its_own(secured: Secured) -> None:
    """On the terminal, where its words would stand between those of the training."""
    code = (
        "import sys\n"
        "from ftrain.comms.store.etcd import EtcdOptions, open_etcd\n"
        "from ftrain.comms.errors import FtrainError\n"
        f"store = open_etcd(EtcdOptions(endpoints=({secured.node.endpoint!r},), prefix='x',"
        f" ca={str(secured.folder / 'other-ca.pem')!r}))\n"
        "try: store.leader(20)\n"
        "except FtrainError as error: print(type(error).__name__)\n"
        "store.close()\n"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=30)
    assert (done.stdout, done.stderr) == ("StoreRefusedError\n", "")
