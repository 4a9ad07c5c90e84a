"""What a failed launch's last line advises, for the errors whose ways out ftrain knows."""

from __future__ import annotations

import re
from collections.abc import Mapping

from ftrain.comms.protocol.messages import FailureKind, RankFailure
from ftrain.configs.schema import FtrainConfig
from ftrain.recovery.protocol.membership.effects import EndJob
from ftrain.recovery.protocol.membership.records import EXIT_FAILED
from ftrain.recovery.protocol.numerics import NumericsRules

_RANK = re.compile(r"\b[Rr]ank (\d+) \(node \d+\)")


def remedy_note(
    config: FtrainConfig, end: EndJob, failures: Mapping[int, tuple[int, RankFailure]]
) -> str:
    """What to add to the line about the errors that it names.

    ``failures`` has each rank's newest failure, with its generation.
    """
    if end.exit_code != EXIT_FAILED:
        return ""
    ranks = dict.fromkeys(map(int, _RANK.findall(end.reason)))
    named = [failures[rank][1] for rank in ranks if rank in failures]
    rules = NumericsRules(config.numerics, in_fleet=bool(config.fleet.coordinator))
    if memory := [one for one in named if one.kind == FailureKind.CUDA_OOM]:
        return _memory_remedy(config, memory[0], skips=rules.skipping_would_help(memory[0]))
    loading = [one for one in named if one.samples]
    if not loading:
        return ""
    facts = ", and rank ".join(f"{one.rank} was loading {one.samples}" for one in loading)
    if not all(map(rules.skipping_would_help, loading)):
        return f". Rank {facts}"
    return f". Rank {facts}: repair the data, or launch with numerics=skip to leave the batch out"


def refusal_note(command: str, failures: Mapping[int, tuple[int, RankFailure]]) -> str:
    """What to add if ftrain has refused the program under ``--attach``, before anything was saved.

    ``command`` runs the job without that option.
    """
    causes = [one.cause for _, one in failures.values() if one.kind == FailureKind.USAGE]
    # A program that starts its own processes is told how to launch it, and needs that either way.
    if not (command and causes) or any("ftrain launch" in cause for cause in causes):
        return ""
    return (
        f". Without --attach, the program runs as it is: `{command}`. That takes no snapshots, but "
        "still names slow and hung ranks, restarts after failures and replaces lost nodes by "
        "spares. The program then has to resume from its own checkpoints "
        "(docs/reference/own_checkpoints.md)"
    )


def _memory_remedy(config: FtrainConfig, failure: RankFailure, *, skips: bool) -> str:
    update = failure.update
    smaller = "halve the batch size and double the gradient accumulation"
    if config.launch.global_accumulation:  # it replaces the script's own setting
        smaller = "halve the batch size and double launch.global_accumulation"
    elif update is not None and update.counts_batches and not config.fleet.coordinator:
        smaller = (
            "split each batch into smaller ones inside its step, and accumulate their gradients "
            "(a smaller batch size in the loader would change what `step` and total_steps count)"
        )
    if update is None:  # in the set-up, in an evaluation, or in a loop without a Session
        return (
            f". If the traceback ends in a training step, {smaller}. For other ways to need less "
            "GPU memory, see docs/reference/troubleshooting.md#out-of-memory-oom"
        )
    skip = ". If only this batch is too large, launch with numerics=skip to leave it out"
    return f". To need less GPU memory, {smaller}{skip if skips else ''}"
