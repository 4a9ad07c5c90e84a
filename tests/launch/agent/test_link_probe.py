"""An agent's probe of its links."""

import asyncio
import gc
import socket
import time
from contextlib import closing
from types import SimpleNamespace

import pytest

from ftrain.comms.protocol.diagnosis_messages import CUT, PROBE_S, ProbeOrder
from ftrain.comms.transport.channel import HANDSHAKE_S
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.agent.link_probe import LinkProbe

JOB = SimpleNamespace(run_id="run", secret="00" * 32, config=FtrainConfig())


@pytest.mark.parametrize("after_s", [0, 0.1])
def test_a_probe_that_the_end_of_the_ranks_cancels_leaves_no_error(after_s):
    """An error that reaches the event loop ends the agent, and with it the node's snapshots."""
    errors = []

    async def probe_and_cancel():
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
        own, other = LinkProbe(JOB, 0), LinkProbe(JOB, 1)
        task = asyncio.create_task(own.run(ProbeOrder(1, 1, ((1, other.address),))))
        await asyncio.sleep(after_s)
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled()
        del task
        own.close()
        other.close()
        await asyncio.sleep(0.05)

    asyncio.run(probe_and_cancel())
    gc.collect()
    assert errors == []


@pytest.mark.parametrize("factor", [1, 2])
def test_a_silent_peer_gets_the_time_that_the_order_gives(factor):
    async def probe(address):
        with closing(LinkProbe(JOB, 0)) as own:
            return await own.run(ProbeOrder(1, 1, ((1, address),), factor))

    with socket.create_server(("127.0.0.1", 0)) as silent:
        began_s = time.monotonic()
        result = asyncio.run(probe(f"127.0.0.1:{silent.getsockname()[1]}"))
    assert time.monotonic() - began_s > factor * PROBE_S
    assert (result.delays, result.time_factor) == (((1, CUT),), factor)


@pytest.mark.parametrize(("after_s", "delays"), [(0, ()), (HANDSHAKE_S, ((1, CUT),))])
def test_a_peer_that_closes_is_cut_off_only_if_its_handshake_has_timed_out(after_s, delays):
    async def close_later(reader, writer):
        await asyncio.sleep(after_s)
        writer.close()

    async def probe():
        async with await asyncio.start_server(close_later, "127.0.0.1", 0) as server:
            address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
            with closing(LinkProbe(JOB, 0)) as own:
                return await own.run(ProbeOrder(1, 1, ((1, address),), 4))

    assert asyncio.run(probe()).delays == delays
