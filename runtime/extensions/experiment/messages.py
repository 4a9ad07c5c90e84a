"""What ftrain says of its choice of a saved run, and the commands that choose otherwise."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

from ftrain.comms.environment import RankEnvironment
from ftrain.comms.protocol.messages import ChoiceReport
from ftrain.runtime.base.patching.catalog import FINGERPRINTS
from ftrain.runtime.base.unchecked import unchecked_note
from ftrain.runtime.extensions.experiment.facts import Facts, Limit, OtherWeights
from ftrain.runtime.extensions.experiment.records import Record
from ftrain.runtime.extensions.experiment.rules import FINISHED_OTHERWISE, UNCLEAR
from ftrain.runtime.extensions.experiment.wording import although, what_differs, worth_naming

COMPLETE = "that training is complete, so it would only return that result"
_UNCHECKED = f"launch.disabled_features=[{FINGERPRINTS.key}]"
_FROM_START = "start a new run from step 0"
_GO_ON = "continue that run with this launch's values"
_OVERRIDE = "checkpoint.override_hyperparameters=true"
_KEYS = {"--new": "launch.run=new", "--continue": "launch.run=continue"}


# ---- commands


def _adding(environment: RankEnvironment, *options: str) -> str:
    """How to give these options."""
    if environment.monitor is None:
        return f"add {' and '.join(_KEYS.get(one, one) for one in options)} to config="
    return f"add {' '.join(options)}"


def _typed(environment: RankEnvironment, *options: str) -> str:
    """This launch's command with these options; "" if it is not known."""
    context = environment.monitor
    return context.command.with_options(" ".join(options)) if context else ""


def _how_to(environment: RankEnvironment, purpose: str, *options: str) -> str:
    """The lines of a refusal that say how to reach a ``purpose``.  The command has its own."""
    if typed := _typed(environment, *options):
        return f"\n  To {purpose}:\n    {typed}"
    return f"\n  To {purpose}, {_adding(environment, *options)}"


def new_run(environment: RankEnvironment) -> str:
    """How to start from step 0.  A fleet needs other directories."""
    config = environment.config.checkpoint
    if not environment.config.fleet.coordinator:
        return _adding(environment, "--new")
    places = ["--run-dir"]
    if config.dir and not Path(config.dir).is_relative_to(environment.run_dir):
        places.append("checkpoint.dir")
    if config.remote:
        places.append("checkpoint.remote")
    return f"give another {' and '.join(places)}"


# ---- refusals


def refusal(environment: RankEnvironment, facts: Facts, reason: str, *, newest: bool = True) -> str:
    """Why the launch neither continues a run nor leaves it, and the commands that do either."""
    record = facts.record
    named = f"launch.run={record.number}", _OVERRIDE
    purpose = _FROM_START
    if facts.other_meaning:
        unchecked = f"'{_UNCHECKED}'" if environment.monitor else _UNCHECKED
        go_on = "\n  To continue that run, undo that change."
        if not facts.changes.model:  # else the saved weights would not even fit
            go_on += _how_to(environment, "continue it with the change, unchecked", unchecked)
    elif facts.asks_for_load:
        purpose = "start a new run from what the trainer loads"
        go_on = _how_to(environment, "continue that run without the load", *named)
    elif facts.has_no_step_for_edit:
        go_on = "\n  To train on, raise the limit and continue that run."
        go_on += _how_to(environment, "get that run's state without training", *named)
    else:
        options = ("--continue",) if newest else named
        aim = "get that run's result" if facts.has_no_step else _GO_ON
        go_on = _how_to(environment, aim, *options)
    if facts.changes.overwrites and purpose == _FROM_START:
        go_on = f"\n  To keep its output, give this launch another output folder.{go_on}"
        purpose += ", which overwrites that output"
    # The launcher has named the run directory already.
    where = "" if environment.monitor else f" in {environment.run_dir}"
    differs = f"\n  It differs from {record.name}{where}: {what_differs(facts)}"
    text = f"this launch is refused, because {reason}.{differs}{go_on}"
    return with_new_run(environment, text, purpose)


def does_not_fit(environment: RankEnvironment, error: Exception) -> str:
    """The refusal of a launch whose restore has raised this ``error``."""
    reason = "the saved state does not fit it"
    return with_new_run(environment, f"this launch is refused, because {reason}.\n  {error}")


def with_new_run(environment: RankEnvironment, text: str, purpose: str = _FROM_START) -> str:
    """The ``text`` of a refusal, followed by how to start a new run."""
    if environment.config.fleet.coordinator:
        return f"{text}\n  To {purpose}, {new_run(environment)}"
    return text + _how_to(environment, purpose, "--new")


def cannot_leave(facts: Facts) -> str:
    """The reason for a refusal, in a job that can't start the script again for another run."""
    if facts.has_no_step:
        return COMPLETE
    return UNCLEAR


def without_checkpoint(environment: RankEnvironment, record: Record) -> str:
    """``launch.run`` names a run whose checkpoint is gone."""
    text = f"this launch is refused, because {record.name} has no checkpoint to continue from."
    return with_new_run(environment, text)


def no_such_run(environment: RankEnvironment, saved: list[Record]) -> str:
    """``launch.run`` has a number that no saved run has."""
    numbers = ", ".join(map(str, sorted({one.number for one in saved})))
    found = f"only the runs {numbers}: see `ftrain status`" if saved else "no saved run"
    return f"launch.run={environment.config.launch.run}, but {environment.run_dir} has {found}"


# ---- the line that says what was decided


def starts(record: Record, why: str, *, from_checkpoint: bool) -> str:
    """A Session or trainer gets no saved state.  ``why`` is empty for a program's next trainer."""
    where = "from the trainer's own checkpoint" if from_checkpoint else "at step 0"
    is_named = record.is_one_of_several or not why
    start = f"{record.name} starts" if is_named else "this launch starts a new run"
    return f"{start} {where}" + f", because {why}" * bool(why)


def why_new(facts: Facts, reason: str) -> str:
    """The ``reason`` of the rule that starts a new run, with the differences that it is about."""
    text = reason.replace("{run}", facts.record.name)
    differs = "" if facts.asks_new else what_differs(facts)
    text = f"{text}: {differs}" if differs else text
    if reason == FINISHED_OTHERWISE and facts.changes.limit is Limit.HIGHER:
        text += f". To train that run on instead, launch with launch.run={facts.record.number}"
    return text


def report_of(environment: RankEnvironment, record: Record, *, is_new: bool) -> ChoiceReport:
    """For the launch's last lines: it continues ``record``, whose last change ``is_new``."""
    report = ChoiceReport("continued", record.number, history=record.brief_history())
    if not is_new:
        return report
    # A replica group can't start a new run with --new.
    command = "" if environment.config.fleet.coordinator else _typed(environment, "--new")
    return replace(report, new_run=command or new_run(environment))


def left_behind(environment: RankEnvironment, record: Record, step: int) -> str:
    """The run of ``record`` is not continued.  It has trained up to its own ``step``."""
    option = f"launch.run={record.number}"
    typed = record.command.with_options(option) if environment.monitor else ""
    how = f"run `{typed}`" if typed else _adding(environment, option)
    name = record.name[0].upper() + record.name[1:]
    state = f"unfinished at step {step}"
    if record.returned and not record.identity.trainer:  # early stopping, or a limit on its time
        state = f"at step {step}, where its script left the loop"
    return f"{name} is kept, {state}. To continue it with its settings, {how}"


def continues(environment: RankEnvironment, facts: Facts, step: int, source: str) -> str:
    """The launch trains on from the run's own ``step``, which it has from ``source``.

    Without a ``source``, another line has named it, and this one is empty if it adds nothing.
    """
    changes, kept = worth_naming(facts), "weights, random state and data position"
    if environment.config.checkpoint.data_stage and changes.data:  # another line is about the data
        changes, kept = replace(changes, data=""), "weights and random state"
    text = f"resumes at step {step} from {source}" if source else "this launch continues the run"
    # Under the launcher, the launch's last lines have the history.
    history = "" if environment.context else facts.record.brief_history()
    if history and not changes.texts():
        return f"{text}; {history}"
    if not changes.texts():
        return text if source else ""
    values = " and this launch's values" if facts.asks_to_continue and changes.ignored else ""
    text += f", with its {kept}{values}{although(facts, changes)}"
    text += f". Before that, {history}" * bool(history)
    if changes.limit is Limit.HIGHER and changes.new_schedule:
        text += f". The first {step} steps have followed the schedule for the old limit"
    return f"{text}. To start from step 0, {new_run(environment)}"


def from_fleet(text: str, step: int) -> str:
    """The line of :func:`continues`, for a replica group that has taken its fleet's ``step``."""
    return re.sub(
        r"^resumes at step \d+ from [^,.]+", f"resumes at step {step} from the fleet", text
    )


def restored(
    environment: RankEnvironment, facts: Facts, step: int, *, several: bool = False
) -> str:
    """The launch gets the result of a finished run, perhaps one of ``several``."""
    changes, record = worth_naming(facts), facts.record
    text = f"already complete at step {step}, so no step is left to train"
    if environment.context is not None:  # the launch's last line says that
        text = f"training has already ended, at step {step}"
    if several or record.identity.loop:
        text = f"{record.name}: {text}"
    text += f". This launch gets that result{although(facts, changes)}"
    if environment.context is None and record.changes:
        text += f"; {record.brief_history()}"
    text += unchecked_note(environment.config, changes.uncompared)
    return f"{text}. To train from step 0, {new_run(environment)}"


def without_loop(environment: RankEnvironment, facts: Facts, step: int) -> str:
    """A script has got a run's state and has not trained; "" if that needs no line."""
    if not (differs := what_differs(facts, worth_naming(facts))):
        return ""
    return (
        f"this launch has got the state of step {step}, although it differs from the saved run: "
        f"{differs}. To start from step 0, {new_run(environment)}"
    )


def frozen_replaced(environment: RankEnvironment, frozen: OtherWeights) -> str:
    """The restore overwrites frozen weights that the script may have meant."""
    return (
        f"the saved run's frozen weights replace other ones that the script has set up: {frozen}. "
        f"That is right if it leaves them random on a resume. To train with its own, "
        f"{new_run(environment)}"
    )
