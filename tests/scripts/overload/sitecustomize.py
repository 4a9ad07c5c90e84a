"""A test-only variant of the snapshot manager, whose replacement overloads the machine.

With this folder on PYTHONPATH, every manager of the job blocks for a while, soon after any of them
has been replaced. It sleeps instead of computing, which spares the other tests.
"""

import sys

BEGINS_S, LASTS_S = 1.5, 15.0

if "ftrain.snapshot.manager" in sys.orig_argv:
    import asyncio
    import os
    import time
    from pathlib import Path

    agent = Path(f"/proc/{os.getppid()}/cmdline").read_text().split("\0")
    run_dir = Path(agent[agent.index("--job") + 1]).parent
    overload, started = run_dir / "overload", run_dir / f"manager-of-{os.getppid()}"
    real_run = asyncio.run

    def suffer():
        if overload.exists():  # one long sleep: a process that keeps waking up counts as busy
            time.sleep(max(0, overload.stat().st_mtime + LASTS_S - time.time()))
        asyncio.get_running_loop().call_later(0.1, suffer)

    def begin(is_replacement):
        if is_replacement:
            overload.touch()
        suffer()

    async def overloaded(main):
        asyncio.get_running_loop().call_later(BEGINS_S, begin, started.exists())
        started.touch()
        return await main

    asyncio.run = lambda main: real_run(overloaded(main))
else:  # this file hides the one that starts processes warm
    import os

    warm = os.path.normpath(f"{__file__}/../../../warm_start/sitecustomize.py")
    if os.path.dirname(warm) in sys.path:
        with open(warm) as file:
            exec(file.read(), {"__file__": warm})
