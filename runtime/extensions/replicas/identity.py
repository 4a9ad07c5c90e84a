"""Which replica group this process belongs to, and what that means for its data."""

from __future__ import annotations

import warnings
from pathlib import Path
from typing import TYPE_CHECKING

from ftrain.comms.environment import RankEnvironment, rank_environment
from ftrain.comms.errors import SessionError

if TYPE_CHECKING:
    from ftrain.runtime.state.data.position import DataPosition

_RUNTIME_FOLDER = str(Path(__file__).parents[2])  # a warning names the first frame outside it

# Whether the script has called replica_group(), which suggests that it shards its data itself.
_script_asked = False


def replica_group() -> int:
    """The number of this process's replica group; 0 without replica groups.

    It is known before the Session exists and stays the same across restarts, so a script can seed
    or shard its data by it.
    """
    global _script_asked
    _script_asked = True
    return group_of(rank_environment())


def group_of(environment: RankEnvironment) -> int:
    """Return the number of a rank's replica group; 0 without a launcher or without groups."""
    context = environment.context
    # fleet.group is -1 if it is not set.
    return max(0, context.config.fleet.group) if context is not None else 0


def assign_data(data: DataPosition, environment: RankEnvironment, shard: bool | None) -> None:
    """Tell the data position its replica group, and whether to shard the data over the groups.

    The Session calls this when it is created, and outside a fleet it does nothing.  ``shard`` is
    ``Session(shard_data=)``: None shards the data if that is possible, False never does, and True
    raises SessionError if it is not possible.
    """
    context = environment.context
    if context is None or not context.config.fleet.coordinator:
        return
    data.join_group(group_of(environment), shard=shard is None or shard)
    if shard and not data.sharded_over_groups:
        raise SessionError(
            "Session(shard_data=True) needs a DataLoader with shuffle=True, no sampler, or a "
            "DistributedSampler over the ranks of one group: shard other data by "
            "ftrain.replica_group(), and pass shard_data=False"
        )

    # Data that both the script and ftrain shard would be partly skipped.
    if shard is None and _script_asked and data.sharded_over_groups and environment.rank == 0:
        warnings.warn(
            "the script called ftrain.replica_group(), and ftrain shards its DataLoader over the "
            "replica groups: pass Session(shard_data=False) if each group has a dataset of its "
            "own, or part of it is skipped; shard_data=True if all have the same",
            skip_file_prefixes=(_RUNTIME_FOLDER,),
        )
