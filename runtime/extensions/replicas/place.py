"""Turns the launch's configuration and the Session's objects into what a rank joins a fleet with.

That is a ``FleetPlace``, which says where the rank belongs, and the *matching settings*: pairs of a
name and a value that must be equal in all replica groups.  The coordinator refuses a group whose
pairs differ, and shows the names to the user.
"""

from __future__ import annotations

import socket
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager

import torch
from torch.nn.parallel import DistributedDataParallel

from ftrain.comms.environment import RankEnvironment
from ftrain.comms.errors import SessionError
from ftrain.comms.fleet.access import run_of
from ftrain.comms.fleet.protocol.messages import MatchingSettings
from ftrain.comms.transport.addresses import format_address
from ftrain.configs.schema import DilocoConfig
from ftrain.runtime.extensions.replicas.connection import FleetPlace
from ftrain.runtime.extensions.replicas.member import FleetMember, parameters_of
from ftrain.runtime.state.optimizers.rates import rates_of
from ftrain.runtime.step.batch import Batch


def fleet_place(environment: RankEnvironment, replicas: str | None) -> FleetPlace | None:
    """Return this rank's place in its fleet, or None if the launch has no replica groups.

    ``replicas`` is the Session's argument.  Raises SessionError if it contradicts the launch.
    """
    context = environment.context
    fleet = context.config.fleet if context is not None else None
    if context is None or fleet is None or not fleet.coordinator:
        return None
    if replicas is None:
        raise SessionError(
            "this run is one of several replica groups (--replica-groups or --join), and the script"
            ' does not average with them: say Session(replicas="sync"), or "diloco"'
        )
    if fleet.replicas not in ("", replicas):
        raise SessionError(
            f"the launch has fleet.replicas={fleet.replicas}, and the script passes "
            f"replicas={replicas!r}: leave the key out"
        )
    if replicas == "sync" and environment.config.diloco != DilocoConfig():
        raise SessionError(
            'the launch has diloco settings, which Session(replicas="sync") would ignore: pass '
            'replicas="diloco", or leave them out'
        )

    # A group's size is part of the fleet's name, so that groups whose shards differ can't connect.
    # With mixed sizes, only rank 0 of each group connects.
    connected_ranks = 1 if environment.config.diloco.mixed else environment.world_size
    checkpoint = environment.config.checkpoint
    checkpoint_dir = checkpoint.dir or f"{context.run_dir}/checkpoints"
    return FleetPlace(
        coordinator=fleet.coordinator,
        run_id=run_of(fleet.run_id, connected_ranks),
        secret=bytes.fromhex(context.secret),
        group=fleet.group,
        rank=environment.rank,
        ranks=environment.world_size,
        store=format_address(context.formation.store_host, context.formation.store_port),
        bind=fleet.bind,
        host=fleet.host,
        port=fleet.port,
        encrypt=fleet.encrypt,
        launch=f"{socket.gethostname()}:{context.run_dir}",
        ways=fleet.ways,
        connections=fleet.connections,
        congestion=fleet.congestion,
        join_timeout_s=fleet.join_timeout_s,
        telemetry_fd=context.telemetry_fd,
        restarted=context.formation.restarts > 0 and context.formation.restore.version is not None,
        run_dir=context.run_dir,
        checkpoint_dir=checkpoint_dir if checkpoint.enabled else "",
    )


def fleet_member(
    place: FleetPlace,
    optimizers: Mapping[str, torch.optim.Optimizer],
    modules: Sequence[DistributedDataParallel],
    batch: Batch,
    *,
    terms: Mapping[str, object],
    waiting: Callable[[], AbstractContextManager[None]],
    stopping: Callable[[], bool],
    end: Callable[[], None],
    step: Callable[[], int] = lambda: -1,
) -> FleetMember:
    """Create the :class:`FleetMember` that averages the optimizers' gradients; it has yet to join.

    ``terms`` holds the caller's matching settings, to which those of the batch and the optimizers
    are added.  See :class:`FleetMember` for the other arguments.
    """
    parameters = parameters_of(optimizers)
    settings = matching_settings_of(batch, optimizers, parameters, terms)
    return FleetMember(
        place,
        parameters,
        modules,
        batch,
        settings,
        waiting,
        rates=lambda: rates_of(optimizers),
        stopping=stopping,
        end=end,
        step=step,
    )


def matching_settings_of(
    batch: Batch,
    optimizers: Mapping[str, torch.optim.Optimizer],
    parameters: Sequence[torch.Tensor],
    more: Mapping[str, object],
) -> MatchingSettings:
    """Return the matching settings: those in ``more``, and what both strategies need to be equal.

    ``parameters`` are the trained ones, whose total number of elements must match.
    """
    # Counting the optimizers by class keeps the text short, even with one for each parameter.
    kinds = Counter(type(optimizer).__name__ for optimizer in optimizers.values())
    settings = {
        **more,
        "accumulate": batch.accumulate,
        "batch_policy": batch.policy,
        "the optimizer": ", ".join(f"{n} {name}" if n > 1 else name for name, n in kinds.items()),
        "the number of trained parameters": sum(parameter.numel() for parameter in parameters),
    }
    return tuple((name, str(value)) for name, value in settings.items())
