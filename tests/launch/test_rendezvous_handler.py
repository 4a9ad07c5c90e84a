"""The rendezvous backend for torchrun: its stores, addresses and options."""

from __future__ import annotations

import socket

import pytest
from torch.distributed.elastic.rendezvous.api import (
    RendezvousConnectionError,
    RendezvousParameters,
    RendezvousTimeoutError,
)

from ftrain.launch.rendezvous import create_handler


def parameters(nodes: str, endpoint: str = "", **more: object) -> RendezvousParameters:
    least, most = (int(word) for word in nodes.split(":"))
    return RendezvousParameters("ftrain", endpoint, "run", least, most, **more)


def test_every_round_has_a_fresh_store() -> None:
    handler = create_handler(parameters("1:1"))
    first, second = handler.next_rendezvous(), handler.next_rendezvous()
    assert (first.rank, first.world_size) == (second.rank, second.world_size) == (0, 1)
    assert first.bootstrap_store_info is not None
    assert second.bootstrap_store_info is not None
    assert first.bootstrap_store_info.master_port != second.bootstrap_store_info.master_port
    first.store.set("key", "1")
    assert not second.store.check(["key"])
    assert not handler.is_closed()
    assert handler.shutdown()
    assert handler.is_closed()


def test_a_name_without_a_port_is_looked_up_until_the_join_timeout(monkeypatch):
    lookups = []

    def lookup(name, *_, **__):
        lookups.append(name)
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", lookup)
    with pytest.raises(RendezvousConnectionError, match="no host 'late' after"):
        create_handler(parameters("2:2", "late", join_timeout=0.5))
    assert set(lookups) == {"late"}


def test_options_that_make_no_sense_are_refused() -> None:
    with pytest.raises(ValueError, match="fixed number"):
        create_handler(parameters("1:2"))
    with pytest.raises(ValueError, match="needs --rdzv-endpoint"):
        create_handler(parameters("2:2"))
    with pytest.raises(ValueError, match="not an address"):
        create_handler(parameters("2:2", "nowhere:x"))
    with pytest.raises(ValueError, match=r"that is the loopback address 127\.0\.0\.1"):
        create_handler(parameters("2:2", "127.1:0"))
    handler = create_handler(parameters("2:2", "127.0.0.1:0", join_timeout=0.1))
    with pytest.raises(RendezvousTimeoutError, match="1 of 2 nodes came"):
        handler.next_rendezvous()
    assert handler.num_nodes_waiting() == 0
