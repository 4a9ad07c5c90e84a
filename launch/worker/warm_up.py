"""The life of a warm spare's process until it becomes a rank.

It runs the script twice.  The first run imports, traces and initializes CUDA.  The second shows
that the script can run again in this process, and how much time that saves.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from ftrain.comms.environment import RankContext, current_environment, launch_context
from ftrain.launch.worker.agent_link import AgentLink, RankWarm
from ftrain.launch.worker.import_checks import set_ranks
from ftrain.launch.worker.program import Program, compile_script, execute
from ftrain.launch.worker.seeding import seed_rank
from ftrain.runtime.base.patching.catalog import WARM_SPARES
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.base.rank_process import is_loaded


def warm_up(
    program: Program, context: RankContext, link: AgentLink
) -> tuple[Program, RankContext, Patches]:
    """Returns once the process is a rank: what it runs, and the patches for its set-up."""
    if not is_loaded():
        link.restart("torch can't be imported")
    from ftrain.runtime.extensions.fast_restart.warm_up.spare import WarmSpare
    from ftrain.runtime.state.models.compiled_shapes import SHAPES  # imports torch

    spare = WarmSpare(context, link)

    def current() -> Program:
        """Reseed and recompile, since a new process would run the script's present text too."""
        code = None
        with suppress(OSError, SyntaxError, ValueError):  # the run reports it
            code = None if program.module else spare.code.same_code(compile_script(program.argv[0]))
        seed_rank()
        return replace(program, code=code, main=spare.code.main)

    cold_s, traces = spare.run(lambda: execute(current())), spare.compilations
    warm_s, repeated = spare.run(lambda: execute(current())), spare.compilations
    if repeated and 2 * repeated >= traces:  # outdated traces count against Dynamo's limit
        SHAPES.reset()
    warm = RankWarm(cold_s, warm_s, min(spare.fetch_s, cold_s), traces, repeated)
    link.become_rank(warm, spare.is_outdated)
    set_ranks(current_environment())
    spare.code.install(patches := Patches(WARM_SPARES))
    own = launch_context()
    assert own is not None
    return current(), own, patches
