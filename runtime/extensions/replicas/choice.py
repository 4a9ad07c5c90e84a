"""Chooses how a rank synchronises with other replica groups.

The step lifecycle may not import an extension.  So importing this module, which only a job with
replica groups does, registers :func:`open_strategy` with ``runtime/step/strategy.py``.
"""

from __future__ import annotations

from ftrain.comms.environment import RankEnvironment
from ftrain.runtime.extensions.replicas.diloco.round_log import RoundLog
from ftrain.runtime.extensions.replicas.diloco.strategy import DilocoStrategy
from ftrain.runtime.extensions.replicas.place import fleet_place
from ftrain.runtime.extensions.replicas.sync import SyncStrategy
from ftrain.runtime.step.strategy import ReplicaStrategy, StrategyContext, factories


def open_strategy(
    context: StrategyContext, environment: RankEnvironment, replicas: str | None
) -> ReplicaStrategy:
    """Create the strategy that ``Session(replicas=)`` names, for one generation of this rank.

    Outside a fleet the result is the base class, which trains alone.  Raises SessionError if the
    script does not fit the launch or the strategy.
    """
    place = fleet_place(environment, replicas)
    if place is None:
        return ReplicaStrategy(context)
    if replicas == "diloco":
        log = RoundLog(environment.run_dir, environment.config.events.bytes_max)
        return DilocoStrategy(context, place, environment.config.diloco, log)
    return SyncStrategy(context, place)


factories.append(open_strategy)
