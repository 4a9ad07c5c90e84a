"""A leader's ``Protector`` without other nodes: its first round, and its warnings."""

import asyncio
from contextlib import closing

import pytest

from ftrain.comms.errors import StateError
from ftrain.comms.protocol.messages import RoundId, VersionId
from ftrain.comms.transport.channel import Identity
from ftrain.snapshot.parity.protector import Protector
from ftrain.snapshot.parity.slots import ParitySlots
from ftrain.snapshot.protocol.messages import Peer, SetGroup
from ftrain.snapshot.protocol.protection import Protect
from ftrain.snapshot.store import SlotStore

BASE = VersionId(1, 5)
GROUP = SetGroup(
    epoch=2,
    first_rank=0,
    local_world=1,
    world_size=2,
    peers=(Peer(1, 100, ""),),
    base=BASE,
    guards=(0, 1),
    parity=1,
    kept=RoundId(1, 1),
)


def new_protector(store, sent, on_trouble=pytest.fail):
    return Protector(
        store,
        ParitySlots("run", store.budget, lambda *_: None),
        Identity("run", "smp", 0, 100),
        b"secret",
        generation=2,
        bytes_per_s_max=0.0,
        post=lambda node, message: sent.append(message),
        address_of=lambda node: "",
        on_made=lambda made: None,
        on_protected=lambda version: None,
        on_trouble=on_trouble,
    )


async def first_rounds(adopted):
    """The snapshots that get a round from a new manager that has adopted this one."""
    store = SlotStore(run_id="run", slots=2, memory_share_max=0.5)
    store.custody.seal(0, 0, adopted)
    store.custody.set_group(GROUP.epoch, [0], BASE)
    sent = []
    with closing(new_protector(store, sent)) as protector:
        protector.set_group(GROUP)
    return [message.version for message in sent if isinstance(message, Protect)]


@pytest.mark.parametrize(("adopted", "rounds"), [(VersionId(1, 4), [BASE]), (VersionId(2, 9), [])])
def test_the_restored_snapshot_gets_a_round_only_until_the_ranks_move_on(adopted, rounds):
    # With two slots, the failure of that round would cost the newer snapshot its parity.
    assert asyncio.run(first_rounds(adopted)) == rounds


def test_an_earlier_warning_does_not_hide_that_the_rounds_have_stopped():
    async def story():
        store = SlotStore(run_id="run", slots=2, memory_share_max=0.5)
        with closing(new_protector(store, [], warnings.append)) as protector:
            for _ in range(2):
                protector._warn_once(StateError("a header is damaged"))
            protector._machine.tick = lambda: 1 / 0
            protector.set_group(GROUP)
            await asyncio.wait([protector._tick_task])

    warnings = []
    asyncio.run(story())
    damaged, stopped = warnings
    assert damaged.endswith("a header is damaged")
    assert "parity rounds have stopped" in stopped
