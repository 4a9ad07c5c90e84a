"""A message over the frame limit does not end the agent's connection, or the agent."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from ftrain.comms.protocol.frames import CONTROL_BYTES_MAX
from ftrain.comms.protocol.messages import (
    Held,
    NodeReport,
    NodeState,
    Notice,
    RankFailure,
    Share,
    VersionId,
)
from ftrain.comms.transport.addresses import bound_address, listen_tcp
from ftrain.comms.transport.channel import Identity, serve
from ftrain.launch.agent.coordinator_client import CoordinatorClient

SECRET = bytes(range(32))
HUGE = "x" * CONTROL_BYTES_MAX
HELD = (Held(VersionId(1, 1), 0, "", (Share("0", 3, 0, 1),), True, -1),)
REPORT = NodeReport(3, 1, 1, 1, NodeState.STOPPED, 1, "h", "h:1", held=HELD)


async def received(report: NodeReport, *later: object, count: int) -> list[object]:
    """The first messages that a coordinator gets from an agent whose report this is."""
    inbox: asyncio.Queue[object] = asyncio.Queue()

    async def handle(channel):
        while True:
            inbox.put_nowait(await channel.receive())

    listener = listen_tcp("127.0.0.1:0")
    job = SimpleNamespace(
        coordinator=bound_address(listener), run_id="r", secret=SECRET.hex(), election=None
    )
    server = await serve(listener, Identity("r", "coordinator", 0, 1), SECRET, handle)
    client = CoordinatorClient(job, 3, 1, report=lambda: report, on_directive=print, on_store=print)
    task = asyncio.create_task(client.run())
    try:
        async with asyncio.timeout(30):
            found = [await inbox.get()]
            for message in later:
                client.send(message)
            return found + [await inbox.get() for _ in range(count - 1)]
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        server.close()
        await server.wait_closed()


def test_a_long_traceback_is_shortened_and_the_snapshots_are_kept():
    report = replace(REPORT, failures=(RankFailure(0, "exception", "E", 1, HUGE + "the end"),))
    first, warning, again = asyncio.run(received(report, report, count=3))
    assert first == again
    assert first.held == HELD
    assert first.failures[0].traceback.endswith("xthe end")
    assert warning.text.startswith("node 3: its report to the coordinator is too large")


def test_an_inventory_that_does_not_fit_is_left_out_with_a_warning():
    report = replace(REPORT, held=(replace(HELD[0], shares=(Share(HUGE, 3, 0, 1),)),))
    first, warning = asyncio.run(received(report, count=2))
    assert first == replace(REPORT, held=())
    assert "recovery may go back to the last checkpoint" in warning.text


@pytest.mark.parametrize("notice", [Notice("info", HUGE, {}), Notice("info", "", {"a": object()})])
def test_another_message_is_dropped_with_a_warning(notice):
    _, warning, report = asyncio.run(received(REPORT, notice, REPORT, count=3))
    assert "a Notice can't be sent to the coordinator" in warning.text
    assert report == REPORT
