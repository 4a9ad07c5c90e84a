"""Runs a script in this process as ``ftrain launch snapshot=off`` would, with its new starts."""

import io
import linecache
import os
import random
import shlex
import sys
import time
from contextlib import redirect_stderr
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import patch

import ftrain
from ftrain.checkpoint.storage.claim import Claim
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.environment import CONTEXT_VARIABLE, RankContext, TypedCommand, encode_context
from ftrain.comms.errors import NewStartError
from ftrain.comms.files.withheld import reveal
from ftrain.comms.protocol.messages import Formation, RestoreLevel, RestorePlan
from ftrain.configs.schema import (
    OPTIONAL_FEATURES,
    CheckpointConfig,
    FtrainConfig,
    LaunchConfig,
    SnapshotConfig,
)
from ftrain.launch.worker.seeding import seed_rank
from ftrain.runtime import entry, session
from ftrain.runtime.base.patching.switches import disable
from ftrain.runtime.base.rank_process import set_launcher
from ftrain.runtime.extensions.experiment.new_runs import RunEnd, record_end, stored_seed
from ftrain.runtime.extensions.experiment.program import PROGRAM
from ftrain.runtime.extensions.experiment.reads import READS
from ftrain.runtime.integrations import driver
from ftrain.runtime.integrations.attach import forget_attached
from ftrain.runtime.script.arguments import withhold_values
from ftrain.runtime.script.generated import command_digests

UNUSED_FEATURES = tuple(one for one in OPTIONAL_FEATURES if one != "fingerprints")


class Stopped(BaseException):
    """The script raises it where a scheduler or the user ends the job."""


class StartAgain(BaseException):
    pass


@dataclass
class Launched:
    """What came of a launch.  ``found``: the variables of the script's last start."""

    found: dict = field(default_factory=dict)
    shown: str = ""  # on the terminal
    logged: str = ""  # what the launcher would store of that, and of a refusal
    refusal: str = ""
    stopped: bool = False
    starts: int = 0
    choices: list = field(default_factory=list)
    request: object = None

    # What a rank asks of its launcher.

    def report_choice(self, text, choice):
        self.choices.append(choice)

    def report_dataset(self, text):
        pass

    def fail(self, error):
        assert isinstance(error, NewStartError), error
        self.request = error.request
        raise StartAgain


def execute(script, arguments, variables):
    linecache.clearcache()
    variables |= {"__name__": "__main__", "__file__": str(script)}
    with io.open_code(str(script)) as file:  # as Python does, so that it is no configuration file
        code = compile(file.read(), script, "exec")
    with patch.object(sys, "argv", [script.name, *arguments]):
        exec(code, variables)


def launch(script, arguments=(), run="auto", *, overrides=False, by_hand=False, **variables):
    """The run directory is ./run.  ``by_hand``: a stop is the user's.  The script gets the
    ``variables`` as globals."""
    run_dir, result = Path("run").absolute(), Launched()
    store = DurableStore(run_dir / "checkpoints")
    config = FtrainConfig(
        launch=LaunchConfig(run=run, run_dir=str(run_dir), disabled_features=UNUSED_FEATURES),
        snapshot=SnapshotConfig(enabled=False),
        checkpoint=CheckpointConfig(dir=str(store.directory), override_hyperparameters=overrides),
    )
    program = withhold_values(shlex.join([script.name, *arguments]))
    command = TypedCommand("", program, command_digests(arguments))
    newest = next((one.fence for one in store.versions()), None)
    name = f"launch-{store.survey().fence}-{os.urandom(4).hex()}"
    Claim(store.directory, name).add()
    seed = stored_seed(store, newest, run, command.digests)
    seed = seed or random.Random(store.survey().fence).getrandbits(48)
    for result.starts in range(1, 5):
        seed = (result.request and result.request.seed) or seed
        epoch, plan = store.survey().fence + 1, RestorePlan(RestoreLevel.FRESH)
        context = RankContext(
            job_id="job",
            epoch=epoch,
            incarnation=1,
            node=0,
            formation=Formation(
                epoch, (), "127.0.0.1", 0, plan, 0, seed=seed, launch=name, request=result.request
            ),
            config=config,
            run_dir=str(run_dir),
            smp_socket="",
            telemetry_fd=-1,
            start_ns=time.monotonic_ns(),
            command=command,
        )
        if _start(script, arguments, context, result, variables):
            break
    else:
        raise AssertionError("the script has asked for too many new starts")
    if result.stopped and by_hand:
        record_end(store.directory, name, command.digests, RunEnd.BY_HAND)
    return result


def _start(script, arguments, context, result, variables):
    """Returns whether the launch is over."""
    result.found = dict(variables)
    shown = io.StringIO()
    environment = {CONTEXT_VARIABLE: encode_context(context)}
    session.forget_session()  # of an earlier test
    set_launcher(result)
    try:
        # A rank has no test's loops around its script.
        no_loops = patch.object(driver, "loop_variables", dict)
        with patch.dict(os.environ, environment), redirect_stderr(shown), no_loops:
            try:
                seed_rank()
                entry.watch_inputs(context, arguments)
                execute(script, arguments, result.found)
                PROGRAM.succeeded = True
            finally:
                _end_process()
    except StartAgain:
        return False
    except Stopped:
        result.stopped = True
    except ftrain.StateError as error:
        result.refusal = reveal(str(error))
        result.logged += str(error)
    finally:
        set_launcher(None)
        result.shown += reveal(shown.getvalue())
        result.logged += shown.getvalue()
    return True


def _end_process():
    lifecycle = session._current and session._current()
    if lifecycle is not None:
        lifecycle.close()
        lifecycle.generation.close()
    session.forget_session()
    forget_attached()
    READS.forget()
    PROGRAM.succeeded = False
    disable(())
