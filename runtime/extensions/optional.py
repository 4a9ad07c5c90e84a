"""The extensions that are imported only by a job that uses them.

A Session imports them when it is created.  The fork server has done that before, so that a restart
need not.  The agent asks for their names, so this module imports no torch.
"""

from __future__ import annotations

import importlib
from collections.abc import Iterable

from ftrain.configs.schema import FtrainConfig
from ftrain.runtime.base.patching import catalog

_PACKAGE = "ftrain.runtime.extensions"
_SKIPPING = f"{_PACKAGE}.fast_restart.initial_weights"

# The modules of each optional feature.  Most register an observer.
_OF_FEATURES = {
    catalog.FINGERPRINTS.key: (f"{_SKIPPING}.skipping",),  # it must not read a skipped weight
    catalog.OVERFLOWS.key: (f"{_PACKAGE}.numerics.overflows",),
    catalog.RESIZE_WARNING.key: (f"{_PACKAGE}.resize.per_rank_state",),
    catalog.RESTART_CHECK.key: (
        f"{_PACKAGE}.checks.restart.observer",
        f"{_PACKAGE}.checks.restorable",
    ),
    catalog.SKIP_INIT.key: (f"{_SKIPPING}.observer",),
    catalog.SPIKES.key: (f"{_PACKAGE}.numerics.spikes",),
    catalog.UNSAVED_VALUES.key: (
        f"{_PACKAGE}.checks.unsaved.check",
        f"{_PACKAGE}.checks.unsaved.set_up",
    ),
}
REPLICA_GROUPS = f"{_PACKAGE}.replicas.choice"
PIPELINES = f"{_PACKAGE}.pipeline.observer"


def feature_modules(disabled: Iterable[str] = ()) -> tuple[str, ...]:
    """The modules of the optional features that are not ``disabled``."""
    off = set(disabled)
    return tuple(name for key, names in _OF_FEATURES.items() if key not in off for name in names)


def modules_for(config: FtrainConfig) -> tuple[str, ...]:
    """The modules that a job with these settings uses.  Its script may also build a Pipeline."""
    modules = list(feature_modules(config.launch.disabled_features))
    if config.fleet.coordinator:
        modules.append(REPLICA_GROUPS)
    if config.recovery.checkfree:
        modules.append(PIPELINES)
    return tuple(modules)


def import_extensions(config: FtrainConfig) -> None:
    """Import the job's modules.  Their order does not affect that of the observers."""
    for name in modules_for(config):
        importlib.import_module(name)
