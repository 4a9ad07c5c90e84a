"""Resolves config files and overrides into one validated, frozen configuration.

The dataclasses of ``ftrain.configs.schema`` define the types, and ``_RANGES`` the allowed values.
Hydra is imported late, because commands that resolve nothing import this module too.
"""

from __future__ import annotations

import dataclasses
import math
import re
import shlex
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import msgspec

from ftrain.checkpoint.formats.segment import CHUNK_BYTES_MAX
from ftrain.checkpoint.remote.filesystems import place_name
from ftrain.comms.environment import HIDDEN
from ftrain.comms.errors import ConfigError, UsageError
from ftrain.comms.files.paths import require_expanded, require_local_path
from ftrain.comms.host.interpreter import INTERPRETER_FEATURES
from ftrain.comms.transport.addresses import WILDCARDS, split_host
from ftrain.configs.parser.keys import (
    group_types,
    join_key,
    known_keys,
    nearest,
    public_tree,
    walk,
    with_stored_keys,
)
from ftrain.configs.parser.option_values import count_ranks, expand_short_forms
from ftrain.configs.parser.sources import UserConfig
from ftrain.configs.parser.values import converted, escaped, unit_hint
from ftrain.configs.schema import (
    OPTIONAL_FEATURES,
    SPOT_NOTICE_S,
    FaultConfig,
    FaultsConfig,
    FleetConfig,
    FtrainConfig,
    NotifyConfig,
    public_name,
)
from ftrain.recovery.injection.faults import KINDS, PHASES

_CREDENTIALS = re.compile(r"(?<=://)[^\s'\"]*@")
_WEB_URL = re.compile(r"https?://[^\s'\"]+")
_DEFAULT_AT_STEP = 20  # when a single fault says neither step nor time
_WORDS = {"bool": "true or false", "str": "text", "int": "a whole number", "float": "a number"}
_WORDS |= {"array": "a list [a, b]", "object": "a mapping {key: value}", "null": "null"}
_FAULT_KEYS = tuple(f.name for f in dataclasses.fields(FaultConfig))
_TRIGGERS = ("at_step", "at_s", "mtbf_s")


def resolve(
    overrides: Sequence[str] = (),
    user: UserConfig | None = None,
    *,
    ranks: Callable[[str, str], int] = count_ranks,
) -> FtrainConfig:
    """Compose the defaults, the ``user``'s files and ``overrides``; later ones win.

    ``ranks`` gives the number for a word such as ``launch.nproc_per_node=gpu``.

    Raises :class:`ConfigError` naming the key, the place, what is allowed and the nearest right
    key or choice; credentials in a URI are not shown.
    """
    from ftrain.configs.parser.compose import compose

    origins: dict[str, str] = {}
    try:
        tree = converted(compose(overrides, user or UserConfig(), origins))
        expand_short_forms(tree, ranks)
        _check_faults(tree["faults"], overrides)
        tree["faults"] = _with_single_fault(tree["faults"])
        config: FtrainConfig = _typed(with_stored_keys(tree), FtrainConfig, "", overrides)
        _check_ranges(config)
        _check_places(config)
        _check_resume(config)
        _check_watch(config)
        is_set = partial(_is_set, overrides=overrides, origins=origins)
        config = _without_disabled_features(_with_wanted_features(config, is_set))
        config = _with_max_restarts(config, overrides)
    except ConfigError as error:
        message = _CREDENTIALS.sub("", _located(str(error), origins))
        if "notif" in message.lower():  # a webhook's whole URL is a credential
            message = _WEB_URL.sub(HIDDEN, message)
        raise ConfigError(message) from None
    return config


def for_untested_python(config: FtrainConfig) -> FtrainConfig:
    """Turn off what depends on the interpreter, except for checks that a setting can't do without.

    This is no part of :func:`resolve`, because a printed configuration outlives the Python.
    """
    launch, recovery = config.launch, config.recovery
    needed = {"restart_check": recovery.check == "stop", "unsaved_values": recovery.in_place}
    off = [name for name in INTERPRETER_FEATURES if not needed.get(name)]
    off = sorted({*launch.disabled_features, *off})
    launch = dataclasses.replace(launch, disabled_features=tuple(off), preload_imports=False)
    return _without_disabled_features(dataclasses.replace(config, launch=launch))


def to_yaml(config: FtrainConfig) -> str:
    """The configuration as a config file, as ``--cfg job`` prints it."""
    from omegaconf import OmegaConf

    tree = public_tree(config)
    tree["notify"]["url"] = HIDDEN if config.notify.url else ""
    return OmegaConf.to_yaml(OmegaConf.create(escaped(tree)))


def to_overrides(config: FtrainConfig) -> list[str]:
    """Overrides that give another launch this configuration, without files or environment.

    That launch is a part or a trial of this one, so it gets no receivers of notifications.
    """
    from ftrain.configs.parser.compose import override_text

    changed = changed_keys(dataclasses.replace(config, notify=NotifyConfig())).items()
    return [f"{key}={override_text(escaped(value))}" for key, value in changed]


def changed_keys(config: FtrainConfig, base: FtrainConfig | None = None) -> dict[str, Any]:
    """The keys whose values differ from those of ``base``, or from the defaults."""
    before = dict(walk(public_tree(base or FtrainConfig())))
    after = walk(public_tree(config))
    return {key: value for key, value in after if key in known_keys() and value != before[key]}


def _located(message: str, origins: Mapping[str, str]) -> str:
    """The message, led by the file and line of the first key in it that a file has set."""
    if re.match(r"'|Session\(|.*?\.ya?ml(:\d+)?: ", message):  # it names its source already
        return message
    keys = re.findall(r"^\w+(?= must| is )|\w+(?:\.\w+|\[\d+\])+", message)
    return next((f"{origins[key]}: {message}" for key in keys if key in origins), message)


def _keys(kind: Any) -> tuple[str, ...]:
    return tuple(f.name for f in dataclasses.fields(kind))


def _check_faults(faults: dict[str, Any], overrides: Sequence[str]) -> None:
    """Check each fault under the key that the user wrote, before all become one schedule."""
    entries = faults["schedule"]
    if not isinstance(entries, list) or not all(isinstance(e, dict) for e in entries):
        raise ConfigError(
            "faults.schedule must be a list of faults such as"
            " 'faults.schedule=[{kind: sigkill, at_step: 5}]'"
        )
    named = {f"faults.schedule[{index}]": entry for index, entry in enumerate(entries)}
    named["faults"] = {key: faults[key] for key in _FAULT_KEYS if faults[key] is not None}
    for place, fault in named.items():
        for key in fault:
            if key not in _FAULT_KEYS:
                near = nearest(str(key), _FAULT_KEYS)
                raise ConfigError(f"{place}.{key}: a fault has no key '{key}'{near}")
        _typed(fault, FaultConfig, place, overrides)
        if len(given := _triggers(fault)) > 1:
            raise ConfigError(
                f"{place}.{given[0]}: a fault comes at one time, but {' and '.join(given)} are"
                " both set; set one of at_step, at_s and mtbf_s"
            )
        for key, choices in (("kind", KINDS), ("phase", tuple(PHASES))):
            if fault.get(key, "") not in ("", *choices):
                raise ConfigError(
                    f"{place}.{key} must be one of {', '.join(choices)}, not '{fault[key]}'"
                    f"{nearest(public_name(fault[key]), choices)}"
                )


def _typed(tree: Mapping[str, Any], kind: type, place: str, overrides: Sequence[str]) -> Any:
    try:
        return msgspec.convert(tree, kind)
    except msgspec.ValidationError as error:
        raise _wrong_type(error, tree, place, overrides) from None


def _with_single_fault(faults: dict[str, Any]) -> dict[str, Any]:
    """Fold the single fault's keys into the schedule."""
    single = {key: faults[key] for key in _FAULT_KEYS}
    rest = {key: faults[key] for key in _keys(FaultsConfig)}
    triggers = _triggers(single)
    schedule = [_with_trigger({"group": single["group"]} | entry) for entry in rest["schedule"]]
    if single["kind"]:
        schedule.append(_with_trigger(single))
    elif triggers:
        raise ConfigError(
            f"faults.{triggers[0]} says when, but not what: set faults.kind, for example"
            f" faults.kind=sigkill, or take a preset such as faults=kill_rank"
        )
    return rest | {"schedule": schedule}


def _triggers(fault: Mapping[str, Any]) -> list[str]:
    return [key for key in _TRIGGERS if fault.get(key, -1) not in (-1, None)]


def _with_trigger(fault: dict[str, Any]) -> dict[str, Any]:
    return fault if _triggers(fault) else {**fault, "at_step": _DEFAULT_AT_STEP}


def _wrong_type(
    error: msgspec.ValidationError, tree: Mapping[str, Any], parent: str, overrides: Sequence[str]
) -> ConfigError:
    """msgspec's ``Expected `int`, got `str` - at `$.launch.nnodes``` in our words."""
    text = str(error)
    place = re.search(r"at `\$\.?([^`]*)`", text)
    kinds = re.search(r"Expected `([^`]+)`, got `([^`]+)`", text)
    key = join_key(parent, place[1] if place else "")
    name = re.sub(r"\[.*?\]", "", key)
    names = (f"{key}=", f"{public_name(name)}=")
    given = next((o for o in reversed(overrides) if o.startswith(names)), "")
    shown = key.replace(name, public_name(name))
    source = f" (in '{given}')" if given else ""
    if kinds is None:
        return ConfigError(f"{shown}: {text}{source}")
    value = dict(walk(tree, parent)).get(key)
    wanted = " or ".join(_WORDS.get(word.strip(), word) for word in kinds[1].split("|"))
    found = f"'{value}'" if isinstance(value, str) else msgspec.json.encode(value).decode()
    return ConfigError(f"{shown} must be {wanted}, not {found}{source}{unit_hint(key)}")


_STD = re.compile(r"[0-3]|\d+:[0-3](,\d+:[0-3])*")
_STD_RANGE = (
    lambda value: _STD.fullmatch(value) is not None,
    "0, 1, 2 or 3, or one of them for each local rank, as in 0:1,1:3",
)


_ANYTHING: tuple[Callable[[Any], bool], str] = (lambda value: True, "")


def _at_least(least: float) -> tuple[Callable[[Any], bool], str]:
    return (lambda value: bool(value >= least)), f"at least {least}"


def _is_http_origin(text: str) -> bool:
    found = re.fullmatch(r"http://(?:[\w.-]+|\[[0-9a-fA-F:]+\])(?::(\d{1,5}))?/?", text, re.ASCII)
    return found is not None and 0 < int(found[1] or 80) < 65536


_RANGES: dict[str, tuple[Callable[[Any], bool], str]] = {
    "launch.nnodes": _at_least(1),
    "launch.min_nodes": _at_least(0),
    "launch.global_accumulation": _at_least(0),
    "launch.last_call_s": _at_least(0),
    "launch.nproc_per_node": _at_least(1),
    "launch.node_rank": _at_least(0),
    "launch.local_nodes": _at_least(0),
    "launch.spares": _at_least(0),
    "launch.log_attempts": _at_least(1),
    "launch.max_restarts": _at_least(0),
    "launch.outage_timeout_s": _at_least(0),
    "launch.outage_restarts": _at_least(0),
    "launch.start_over": (lambda v: v in ("auto", "stop", "continue"), "auto, stop or continue"),
    "launch.run": (
        lambda v: re.fullmatch("auto|new|continue|[1-9][0-9]{0,8}", v) is not None,
        "auto, new, continue or a run's number",
    ),
    "launch.tee": _STD_RANGE,
    "launch.redirects": _STD_RANGE,
    "launch.numa_binding": (
        lambda v: v in ("", "node", "socket", "exclusive", "core-complex"),
        "node, socket, exclusive or core-complex",
    ),
    "launch.stop_grace_s": _at_least(0),
    "launch.replace_timeout_s": _at_least(0),
    "launch.threads_per_rank": _at_least(0),
    "launch.join_timeout_s": (lambda v: v > 0, "more than 0"),
    "launch.rejoin_timeout_s": (lambda v: v > 0, "more than 0"),
    "snapshot.overhead_max": (
        lambda v: 0 < v <= 1,
        "more than 0 and at most 1, as in 0.03 for 3 %",
    ),
    "snapshot.every_steps": _at_least(1),
    "snapshot.replicated_every_s": _at_least(0),
    "snapshot.slots": _at_least(2),
    "snapshot.lean": (lambda v: v in ("auto", "always", "never"), "auto, always or never"),
    "snapshot.chunk_bytes": (
        lambda v: 4096 <= v <= CHUNK_BYTES_MAX and v % 4096 == 0,
        f"a multiple of 4096 bytes, from 4096 to {CHUNK_BYTES_MAX}",
    ),
    "snapshot.memory_share_max": (lambda v: 0 < v <= 1, "more than 0 and at most 1"),
    "snapshot.finish_capture_s": _at_least(0),
    "snapshot.parity": (lambda v: 0 <= v <= 16, "0 to 16"),
    "snapshot.group": (lambda v: 2 <= v <= 255, "2 to 255"),
    "snapshot.parity_bytes_per_s_max": (
        lambda v: v == 0 or v >= 4e6,
        "0, or at least 4000000: slower, a round never ends",
    ),
    "snapshot.parity_lag_max": _at_least(0),
    "snapshot.parity_wait_s_max": _at_least(0),
    "snapshot.parity_wait_share_max": (lambda v: 0 <= v <= 1, "0 to 1"),
    "snapshot.scrub_every_s": _at_least(0),
    "snapshot.node_mtbf_s": (lambda v: v > 0, "more than 0"),
    "snapshot.rack_mtbf_s": _at_least(0),
    "snapshot.barrier_s_max": _at_least(0),
    "checkpoint.every_s": (lambda v: v > 0, "more than 0"),
    "checkpoint.stall_timeout_s": _at_least(1),
    "checkpoint.every_steps": _at_least(0),
    "checkpoint.keep_last": _at_least(1),
    "checkpoint.keep_every": _at_least(0),
    "checkpoint.bytes_per_s_max": _at_least(0),
    "checkpoint.verify": (
        lambda v: v in ("always", "sampled", "off"),
        "always, sampled or off",
    ),
    "checkpoint.data_stage": _at_least(0),
    "checkpoint.mtbf_s": _at_least(0),
    "checkpoint.remote_every_s": (lambda v: v > 0, "more than 0"),
    "checkpoint.remote_every_steps": _at_least(0),
    "checkpoint.remote_keep_last": _at_least(1),
    "checkpoint.remote_keep_every": _at_least(0),
    "checkpoint.remote_bytes_per_s_max": _at_least(0),
    "checkpoint.remote_streams": (lambda v: 1 <= v <= 256, "from 1 to 256"),
    "checkpoint.remote_end_s": _at_least(0),
    "recovery.check": (lambda v: v in ("warn", "stop", "off"), "warn, stop or off"),
    "recovery.rebuild": (lambda v: v in ("average", "skip", "initial"), "average, skip or initial"),
    "recovery.norm_power": _at_least(0),
    "recovery.lr_scale": (lambda v: v > 0, "more than 0"),
    "recovery.rollback_steps_max": _at_least(0),
    "detection.hang_s": (lambda v: v > 0, "more than 0"),
    "detection.hang_steps": _at_least(0),
    "detection.poll_s": (lambda v: v > 0, "more than 0"),
    "detection.node_lease_s": (lambda v: v > 0, "more than 0"),
    "detection.gil_busy_s": (lambda v: v > 0, "more than 0"),
    "detection.user_stall_s": (lambda v: v > 0, "more than 0"),
    "detection.user_warn_s": (lambda v: v > 0, "more than 0"),
    "detection.stall_timeout_s": _at_least(0),
    "detection.suspect_steps": _at_least(0),
    "numerics.audit_every_steps": _at_least(0),
    "numerics.skips_max": _at_least(0),
    "numerics.rewinds_max": _at_least(0),
    "detection.slow_ratio": (lambda v: v > 1, "more than 1"),
    "detection.record_collectives": (lambda v: v in ("sampled", "always"), "sampled or always"),
    "detection.stragglers": (lambda v: v in ("report", "swap"), "report or swap"),
    "detection.digest_every_steps": _at_least(0),
    "detection.loader_stall_s": (lambda v: v > 0, "more than 0"),
    "detection.node_failures_max": _at_least(0),
    "detection.stop_timeout_s": (lambda v: v > 0, "more than 0"),
    "detection.quarantine_s": (lambda v: v > 0, "more than 0"),
    "detection.swaps_per_hour_max": _at_least(0),
    "detection.spare_timeout_s": (lambda v: v > 0, "more than 0"),
    "detection.health_timeout_s": (lambda v: v > 0, "more than 0"),
    "fleet.groups": (lambda v: 0 <= v <= 256, "0 to 256"),
    "fleet.groups_min": _at_least(1),
    "fleet.replicas": (lambda v: v in ("", "sync", "diloco"), "sync or diloco"),
    "fleet.epoch_groups": _at_least(0),
    "fleet.group": (lambda v: v >= -1, "a number from 0 on"),
    "metrics.port": (lambda v: 0 <= v < 65536, "0 to 65535"),
    "notify.format": (lambda v: v in ("auto", "json", "slack"), "auto, json or slack"),
    "fleet.port": (lambda v: 0 <= v < 65536, "0 to 65535"),
    "fleet.connections": (lambda v: 1 <= v <= 64, "1 to 64"),
    "fleet.gather_s": _at_least(0),
    "fleet.silence_s": (lambda v: v > 0, "more than 0"),
    "fleet.idle_timeout_s": (lambda v: v > 0, "more than 0"),
    "fleet.join_timeout_s": (lambda v: v > 0, "more than 0"),
    "diloco.inner_steps": _at_least(1),
    "diloco.outer_lr": (lambda v: v > 0, "more than 0"),
    "diloco.outer_momentum": (lambda v: 0 <= v < 1, "at least 0 and less than 1"),
    "diloco.fragments": _at_least(1),
    "diloco.overlap_steps": _at_least(0),
    "diloco.mix": (lambda v: 0 <= v < 1, "at least 0 and less than 1"),
    "diloco.bits": (lambda v: v in (4, 8, 32), "32, 8 or 4"),
    "diloco.samples_per_step": _at_least(0),
    "diloco.deadline_s": (lambda v: v > 0, "more than 0"),
    "store.lease_s": _at_least(2),
    "spot.cloud": (lambda v: v in SPOT_NOTICE_S, "off, ec2, google, azure or other"),
    "spot.endpoint": (lambda v: not v or _is_http_origin(v), "http://HOST or http://HOST:PORT"),
    "events.bytes_max": _at_least(4096),
    "events.progress_every_s": (lambda v: v > 0, "more than 0"),
    "events.progress_piped_every_s": (lambda v: v > 0, "more than 0"),
}


def _check_ranges(config: FtrainConfig) -> None:
    for group in group_types():
        for name, value in dataclasses.asdict(getattr(config, group)).items():
            key = public_name(f"{group}.{name}")
            if isinstance(value, float) and not math.isfinite(value):
                raise ConfigError(f"{key} must be a finite number, not '{value}'")
            allowed, words = _RANGES.get(key, _ANYTHING)
            if value is not None and not allowed(value):
                raise ConfigError(f"{key} must be {words}, not '{value}'")
    if config.numerics.rewinds_max and not config.checkpoint.enabled:
        raise ConfigError("numerics=rewind goes back to a checkpoint: leave checkpoint=off out")
    if config.numerics.audit_every_steps and not config.snapshot.enabled:
        raise ConfigError(
            "numerics.audit_every_steps repeats a step from its snapshot: leave snapshot=off out"
        )
    if config.spot.endpoint and not config.spot.preemptible:
        raise ConfigError("spot.endpoint needs a cloud: add spot=ec2, spot=google or spot=azure")
    _check_recovery(config)
    _check_elastic(config)
    _check_accumulation(config)
    _check_fleet(config)
    _check_diloco(config)
    snapshot, launch = config.snapshot, config.launch
    if snapshot.parity >= snapshot.group:
        raise ConfigError(
            f"snapshot.group={snapshot.group} nodes can't survive the loss of "
            f"snapshot.parity={snapshot.parity}: make the group larger or the parity smaller"
        )
    if launch.local_nodes and launch.nnodes not in (1, launch.local_nodes):
        raise ConfigError(
            f"launch.local_nodes={launch.local_nodes} puts every node on this machine, so"
            f" launch.nnodes={launch.nnodes} can't hold as well: leave one of them out"
        )
    if launch.node_rank >= (1 if launch.local_nodes else launch.nnodes + launch.spares):
        spares = f" + launch.spares={launch.spares}" if launch.spares else ""
        raise ConfigError(
            f"launch.node_rank={launch.node_rank} must be below launch.nnodes={launch.nnodes}"
            f"{spares}: it tells apart nodes on several machines (--nnodes)"
        )


def _is_set(key: str, overrides: Sequence[str], origins: Mapping[str, str]) -> bool:
    """Whether the user has set the key, on the command line or in a file."""
    return key in origins or any(one.lstrip("+").startswith(f"{key}=") for one in overrides)


def _with_wanted_features(config: FtrainConfig, is_set: Callable[[str], bool]) -> FtrainConfig:
    """A preset does not turn off a feature that one of the user's settings asks for."""
    if is_set("launch.disabled_features"):
        return config
    recovery = config.recovery
    rewinds = config.numerics.rewinds_max > 0
    wanted = {
        "spikes": rewinds,
        "overflows": rewinds,  # a loss scaler that skips every update starts a rewind too
        "unsaved_values": recovery.in_place,  # a trainer that has one must restart instead
        "warm_spares": recovery.in_place and config.launch.spares > 0,
        "restart_check": is_set("recovery.check") and recovery.check != "off",
        "skip_init": is_set("recovery.skip_init") and recovery.skip_init,
    }
    off = tuple(name for name in config.launch.disabled_features if not wanted.get(name))
    launch = dataclasses.replace(config.launch, disabled_features=off)
    return dataclasses.replace(config, launch=launch)


def _without_disabled_features(config: FtrainConfig) -> FtrainConfig:
    """Expand ``all``, and set the keys from which agents and coordinators learn of a feature."""
    key, names = "launch.disabled_features", config.launch.disabled_features
    if unknown := next((name for name in names if name not in ("all", *OPTIONAL_FEATURES)), None):
        raise ConfigError(
            f"{key} has no '{unknown}'{nearest(unknown, OPTIONAL_FEATURES)}: the optional features"
            f" are {', '.join(OPTIONAL_FEATURES)}, or all"
        )
    off = OPTIONAL_FEATURES if "all" in names else names
    for name, setting, is_set in (
        ("spikes", "numerics=rewind", config.numerics.rewinds_max),
        ("restart_check", "recovery.check=stop", config.recovery.check == "stop"),
        ("diagnosis", "detection.stragglers=swap", config.detection.stragglers == "swap"),
    ):
        if is_set and name in off:
            raise ConfigError(f"{key} turns off {name}, which {setting} needs: leave one out")
    recovery, diagnosis = config.recovery, config.detection.diagnosis and "diagnosis" not in off
    return dataclasses.replace(
        config,
        launch=dataclasses.replace(config.launch, disabled_features=off),
        detection=dataclasses.replace(config.detection, diagnosis=diagnosis),
        recovery=dataclasses.replace(
            recovery,
            check="off" if "restart_check" in off else recovery.check,
            skip_init=recovery.skip_init and "skip_init" not in off,
        ),
    )


def _check_places(config: FtrainConfig) -> None:
    require_local_path("launch.run_dir (--run-dir)", config.launch.run_dir)
    require_local_path("launch.log_dir (--log-dir)", config.launch.log_dir)
    require_local_path("checkpoint.dir", config.checkpoint.dir)
    if remote := config.checkpoint.remote:
        if not config.checkpoint.enabled:
            raise ConfigError("checkpoint.remote copies checkpoints: leave checkpoint=off out")
        require_expanded("checkpoint.remote", remote.partition("?")[0].rpartition("@")[2])
        try:
            place_name(remote)
        except ConfigError as error:
            raise ConfigError(f"checkpoint.remote: {error}") from None


def _check_resume(config: FtrainConfig) -> None:
    pattern, arguments = config.launch.resume_from, config.launch.resume_args
    glob_key, arguments_key = (
        "launch.resume_from (--resume-from)",
        "launch.resume_args (--resume-args)",
    )
    if not pattern:
        if arguments:
            raise ConfigError(f"{arguments_key} needs --resume-from 'GLOB', to find a checkpoint")
        return
    require_local_path(glob_key, pattern, "mount the store, or have the script resume by itself")
    if placeholder := re.search(r"\{(step|path)\}[^/]*$", pattern):
        raise ConfigError(f"{glob_key} is a glob: write * in place of {{{placeholder[1]}}}")
    if arguments is None:
        raise ConfigError(
            f"{glob_key} needs the arguments that make the script resume, such as"
            " --resume-args='--from {path}', or --resume-args='' if it resumes by itself"
            " (launch.resume_args). Options go before the script, and the glob in quotes"
        )
    try:
        shlex.split(arguments)
    except ValueError as error:
        raise ConfigError(f"{arguments_key} can't be split into words: {error}") from None
    if found := re.search(r"\$(\{(path|step)\})", arguments):
        raise ConfigError(f"{arguments_key} has {found[0]}: write {found[1]}, without the $")
    for found in re.finditer(r"(?<!\$)\{(\w*|(?:path|step)[:!.][^}]*)\}", arguments):
        if found[1] not in ("path", "step", ""):
            raise ConfigError(f"{arguments_key} has {found[0]}: write {{path}} or {{step}}")
    if config.recovery.in_place:
        raise ConfigError(
            f"{glob_key} gives all ranks new arguments, and recovery.in_place restarts only some:"
            " leave one out"
        )


def _check_watch(config: FtrainConfig) -> None:
    """Refuse the settings that have no meaning unless ftrain acts on the job."""
    launch = config.launch
    numerics = config.numerics
    acting = {
        "snapshot.enabled=true": config.snapshot.enabled,
        "launch.spares (--spares)": launch.spares,
        "launch.drain": launch.drain,
        "launch.preload": launch.preload,
        "replica groups": config.fleet.numbers,
        "checkpoint.remote": config.checkpoint.remote,
        "recovery.in_place": config.recovery.in_place,
        "numerics.skips_max or numerics.rewinds_max": numerics.skips_max or numerics.rewinds_max,
        "detection.health_command": config.detection.health_command,
        "spot.cloud": config.spot.preemptible,
    }
    if launch.watch and (used := [name for name, is_used in acting.items() if is_used]):
        raise ConfigError(
            f"preset=watch (launch.watch) runs the job as torchrun would, so it can't have "
            f"{' or '.join(used)}: leave that out, or take the next step with preset=core"
        )


def _with_max_restarts(config: FtrainConfig, overrides: Sequence[str]) -> FtrainConfig:
    """Let a max_restarts override decide the keys whose default depends on whether it is set.

    A file with the default value does not count, as ``--cfg job`` writes that.
    """
    launch = config.launch
    is_set = any(one.lstrip("+").startswith("launch.max_restarts=") for one in overrides)
    if launch.start_over == "auto" and is_set and not launch.may_start_over:
        launch = dataclasses.replace(launch, start_over="continue")
    if launch.outage_restarts is None and is_set and launch.own_outage_restarts:
        launch = dataclasses.replace(launch, outage_restarts=0)
    return dataclasses.replace(config, launch=launch)


def _check_elastic(config: FtrainConfig) -> None:
    launch = config.launch
    low, high = launch.min_nodes, launch.local_nodes or launch.nnodes
    if low > high:
        raise ConfigError(
            f"launch.min_nodes={low} is more than the job's {high} nodes: write --nnodes MIN:MAX"
        )
    for used, why in (
        (config.fleet.groups or config.fleet.coordinator, "replica groups all have the same size"),
        (config.recovery.checkfree, "CheckFree needs the same pipeline stages"),
        (not config.checkpoint.enabled, "it reshards a checkpoint, and checkpoints are off"),
    ):
        if used and 0 < low < high:
            raise ConfigError(
                f"launch.min_nodes={low} (--nnodes {low}:{high}): this job can't be resized, "
                f"because {why}: give a fixed number of nodes, and --spares to replace lost ones"
            )


def _check_accumulation(config: FtrainConfig) -> None:
    launch, total = config.launch, config.launch.global_accumulation
    if total and (config.fleet.groups or config.fleet.coordinator):
        raise ConfigError(
            "launch.global_accumulation does not apply to replica groups: use "
            'Session(accumulate=…, batch_policy="constant")'
        )
    if total and not launch.sizes:
        worlds = " or ".join(str(nodes * launch.nproc_per_node) for nodes in launch.node_range)
        raise ConfigError(
            f"launch.global_accumulation={total} must be a multiple of the world size, {worlds}: "
            "it is the number of batches in an optimizer step, on all ranks together"
        )


def _check_recovery(config: FtrainConfig) -> None:
    keys = {"keep": config.recovery.keep, "ignore": config.recovery.ignore}
    for key, entry in ((key, entry) for key, entries in keys.items() for entry in entries):
        owner, _, name = entry.rpartition(":" if ":" in entry else ".")
        parts = owner.split(".") if ":" in entry else [owner]
        if not all(map(str.isidentifier, (*parts, name))):
            raise ConfigError(
                f"recovery.{key} has '{entry}': write ClassName.attribute, such as "
                "MyCallback.count, or module:variable, such as __main__:best"
            )
        if key == "keep" and entry in config.recovery.ignore:
            raise ConfigError(f"recovery.keep and recovery.ignore both have '{entry}': remove one")
    if config.recovery.plus and not config.recovery.checkfree:
        raise ConfigError("recovery.plus needs recovery.checkfree: write recovery=checkfree_plus")
    if config.recovery.rebuild != "average" and not config.recovery.checkfree:
        raise ConfigError("recovery.rebuild needs recovery.checkfree: add recovery=checkfree")
    if config.recovery.checkfree and not config.snapshot.enabled:
        raise ConfigError(
            "CheckFree restarts the surviving stages from their snapshots: leave snapshot=off out"
        )


def _check_diloco(config: FtrainConfig) -> None:
    diloco = config.diloco
    if diloco.eager and (diloco.fragments > 1 or diloco.overlap_steps):
        raise ConfigError(
            "diloco.eager (diloco=async) overlaps the whole model's exchange with a whole round: "
            "leave out diloco.fragments and diloco.overlap_steps"
        )
    if diloco.eager and diloco.own_pace:
        raise ConfigError(
            "diloco.own_pace can't be combined with diloco.eager (diloco=async): use "
            "diloco=streaming to hide the exchange"
        )
    least = diloco.fragments * max(1, diloco.overlap_steps)
    if diloco.inner_steps < least:
        raise ConfigError(
            f"diloco.inner_steps={diloco.inner_steps} must be at least {least}, so that each of "
            f"diloco.fragments={diloco.fragments} is exchanged (diloco.overlap_steps="
            f"{diloco.overlap_steps}) before the next one starts"
        )
    if diloco.error_feedback and diloco.bits == 32:
        raise ConfigError("diloco.error_feedback needs quantisation: set diloco.bits to 8 or 4")


def _check_fleet_host(fleet: FleetConfig) -> None:
    try:
        name, mapped_port = split_host(fleet.host)
    except UsageError:
        name, mapped_port = "/", 0
    if "/" in name or name in WILDCARDS:
        raise ConfigError(
            f"fleet.host={fleet.host} is no address at which others can reach this host: write"
            " NAME, or NAME:PORT behind a port mapping"
        )
    if mapped_port and not fleet.port:
        raise ConfigError(
            f"fleet.host={fleet.host} announces a port: say with fleet.port=PORT to which port of"
            " this host it is mapped"
        )


def _check_fleet(config: FtrainConfig) -> None:
    fleet = config.fleet
    if fleet.groups and fleet.coordinator:
        raise ConfigError(
            "--replica-groups starts a fleet and --join goes to one that runs: leave one out"
        )
    if fleet.coordinator and fleet.group < 0:
        raise ConfigError(
            f"--join {fleet.coordinator} needs fleet.group=K, a number that no other replica group"
            " of the fleet has"
        )
    if fleet.bind in WILDCARDS and not fleet.host:
        raise ConfigError(
            f"fleet.bind={fleet.bind} needs fleet.host=ADDRESS, under which others reach this host"
        )
    _check_fleet_host(fleet)
    others_come = bool(config.store.endpoints or fleet.port)
    if 0 < fleet.groups < fleet.groups_min and not others_come:
        raise ConfigError(
            f"fleet.groups_min={fleet.groups_min} is more than the fleet.groups={fleet.groups} that"
            " are started: training would never begin (if others join, say fleet.port=PORT)"
        )
