"""``Session(config=...)``: the settings of a script that runs under plain python or torchrun."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import msgspec
from omegaconf import OmegaConf
from omegaconf.errors import OmegaConfBaseException

from ftrain.comms.environment import RankEnvironment
from ftrain.comms.errors import ConfigError, SessionError
from ftrain.configs.parser.keys import is_override, public_tree, with_stored_keys
from ftrain.configs.parser.resolve import changed_keys, resolve
from ftrain.configs.parser.sources import UserConfig, locate
from ftrain.configs.parser.values import escaped
from ftrain.configs.parser.yaml_file import DEPTH_MAX
from ftrain.configs.schema import FtrainConfig

# What a rank does by itself. Every other key needs the launcher's processes.
STANDALONE_KEYS = frozenset(
    {
        "launch.run_dir",
        "launch.run",
        "launch.global_accumulation",
        "launch.disabled_features",
        "checkpoint.enabled",
        "checkpoint.dir",
        "checkpoint.every_s",
        "checkpoint.every_steps",
        "checkpoint.keep_last",
        "checkpoint.keep_every",
        "checkpoint.bytes_per_s_max",
        "checkpoint.verify",
        "checkpoint.data_stage",
        "checkpoint.override_hyperparameters",
        "snapshot.chunk_bytes",
        "recovery.ignore",
        "recovery.keep",
        "numerics.enabled",
        "events.bytes_max",
    }
)
# The keys that turning a feature off also sets, without the user naming them.
_FEATURE_OF = {
    "detection.diagnosis": "diagnosis",
    "recovery.check": "restart_check",
    "recovery.skip_init": "skip_init",
}


def configured(
    environment: RankEnvironment, config: Any, warn: Callable[[str], None]
) -> RankEnvironment:
    """The environment with the script's settings; rank 0 warns about those that have no effect."""
    if environment.context is not None:
        # Restarts skip this: they must be fast, and must survive an edit of the file.
        if environment.rank == 0 and environment.restart_count == 0:
            _compare_with_launcher(config, environment.config, warn)
        return environment
    settings = _resolve(config)
    ignored = [
        key
        for key, value in changed_keys(settings).items()
        if key not in STANDALONE_KEYS
        and not (key.endswith(".enabled") and not value)
        and _FEATURE_OF.get(key) not in settings.launch.disabled_features
    ]
    if ignored and environment.rank == 0:
        where = "under preset=watch" if environment.watcher else "without `ftrain launch`"
        warn(f"Session(config=) sets {', '.join(ignored)}: no effect {where}")
    if environment.watcher is not None:
        settings = _with_launcher_keys(settings, environment.watcher.config)
    return replace(environment, session_config=settings)


def _with_launcher_keys(settings: FtrainConfig, launcher: FtrainConfig) -> FtrainConfig:
    """Under ``preset=watch`` the script's settings win, so that it saves as under torchrun."""
    tree = public_tree(launcher)
    for key, value in changed_keys(settings).items():
        if key in STANDALONE_KEYS:
            group, _, name = key.partition(".")
            tree[group][name] = value
    return msgspec.convert(with_stored_keys(tree), FtrainConfig)


def _compare_with_launcher(config: Any, used: FtrainConfig, warn: Callable[[str], None]) -> None:
    try:
        settings = replace(_resolve(config), notify=used.notify)  # ranks are not told those
    except ConfigError as error:
        warn(f"Session(config=) is ignored under `ftrain launch`, and is invalid: {error}")
        return
    differing = changed_keys(settings, used)
    if ignored := [key for key in changed_keys(settings) if key in differing]:
        warn(
            f"Session(config=) sets {', '.join(ignored)}, but the launcher's values apply: give"
            " them to `ftrain launch`, as overrides or with --config-name"
        )


def _resolve(config: Any) -> FtrainConfig:
    config = _plain(config)
    items = config if isinstance(config, list) else [config]
    user = UserConfig()
    first = items[0] if items else None
    if isinstance(first, dict):
        user = UserConfig(mapping=items.pop(0))
    elif isinstance(first, str) and (os.path.exists(first) or not is_override(first)):
        user = locate((), items.pop(0))
    for item in items:
        if not isinstance(item, str):
            raise SessionError(
                f"Session(config=) got a {type(item).__name__}: give the path of a YAML file, a"
                " mapping of ftrain's settings, or a list of overrides"
            )
    found = resolve(items, user, ranks=lambda *_: 1)  # only the launcher counts devices
    # The script may change its working directory later.
    run_dir, directory = found.launch.run_dir, found.checkpoint.dir
    return replace(
        found,
        launch=replace(found.launch, run_dir=run_dir and os.path.abspath(run_dir)),
        checkpoint=replace(found.checkpoint, dir=directory and os.path.abspath(directory)),
    )


def _plain(value: Any, depth: int = 0) -> Any:
    """A copy made of dicts, lists and scalars."""
    if depth > DEPTH_MAX:
        raise ConfigError(f"Session(config=): the nesting is over the limit of {DEPTH_MAX} levels")
    if isinstance(value, FtrainConfig):
        value = escaped(public_tree(value))
    elif OmegaConf.is_config(value):  # its interpolations refer to the script's own config
        try:
            value = escaped(OmegaConf.to_container(value, resolve=True, throw_on_missing=True))
        except OmegaConfBaseException as error:
            raise ConfigError(f"Session(config=): {' '.join(str(error).split())}") from None
    if isinstance(value, Mapping):
        return {str(name): _plain(item, depth + 1) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(item, depth + 1) for item in value]
    return os.fspath(value) if isinstance(value, os.PathLike) else value
