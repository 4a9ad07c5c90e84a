"""torchrun's options and ``PET_*`` variables, translated to ftrain's configuration keys."""

from __future__ import annotations

import signal
from collections.abc import Mapping
from dataclasses import dataclass, field

from ftrain.comms.errors import UsageError
from ftrain.comms.host.process import LAUNCHER_SIGNALS
from ftrain.configs.parser.option_values import (
    ETCD_PORT,
    RANK_WORDS,
    count_ranks,
    split_filters,
)
from ftrain.configs.parser.option_values import with_port as with_port
from ftrain.configs.parser.values import BOOLEANS, escaped

# Accepted with a note: the option, and why it changes nothing.
NO_EFFECT = {
    "monitor_interval": "a rank's exit is detected at once",
    "start_method": "ranks are forked from the fork server",
    "event_log_handler": "events are written to events.jsonl in the run directory",
    "logs_specs": "logs have torchrun's default layout",
    "log_line_prefix_template": "the terminal shows each line with its rank",
    "exit_barrier_timeout": "the job ends on all nodes together",
    "run_path": "scripts always run as __main__ in the rank's interpreter",
}
FLAGS = ("standalone", "module", "no_python", "run_path", "virtual_local_rank")
_TEXT_KEYS = {
    **{name: name for name in ("rdzv_id", "role", "log_dir", "redirects", "tee", "numa_binding")},
    "local_addr": "host",
    "shutdown_timeout": "stop_grace_s",
}
_FILTERS = ("duplicate_stdout_filters", "duplicate_stderr_filters")
NAMES = (
    *("nnodes", "nproc_per_node", "node_rank", "max_restarts", "master_addr", "master_port"),
    *("rdzv_backend", "rdzv_endpoint", "rdzv_conf", "local_ranks_filter", "signals_to_handle"),
    *_TEXT_KEYS,
    *_FILTERS,
    *NO_EFFECT,
    *FLAGS,
)
_ETCD_KEYS = {  # in --rdzv-conf, as the backends etcd and etcd-v2 spell them
    **dict.fromkeys(("cacert", "ca_cert"), "store.ca"),
    **dict.fromkeys(("cert", "ssl_cert"), "store.certificate"),
    **dict.fromkeys(("key", "ssl_cert_key"), "store.key"),
    "etcd_prefix": "store.prefix",
}
_BACKENDS = ("ftrain", "static", "c10d", "etcd", "etcd-v2")
_EXTRA_SIGNALS = ("SIGXCPU", "SIGALRM", "SIGURG", "SIGPWR")


@dataclass(frozen=True, slots=True)
class Given:
    """A value, and the option or variable that it came from."""

    source: str
    value: str

    @property
    def is_variable(self) -> bool:
        """Whether it came from the environment."""
        return self.source.startswith("PET_")

    def whole(self, least: int) -> int:
        """The value as a number; raises :class:`UsageError`."""
        text = self.value
        if not (text.isascii() and text.isdigit() and len(text) < 19) or int(text) < least:
            raise UsageError(
                f"{self.source} must be a whole number of at least {least}, not '{text}'"
            )
        return int(text)


@dataclass(slots=True)
class Translation:
    """What torchrun's options ask for."""

    keys: dict[str, Given] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    flags: frozenset[str] = frozenset()
    assign_node_rank: bool = False  # a given node rank is only a preference
    shown_ranks: frozenset[int] | None = None
    stop_signals: tuple[signal.Signals, ...] = ()  # besides those that always stop a job


def translate(options: Mapping[str, object], variables: Mapping[str, str]) -> Translation:
    """Translate ``options``, taking those that are None from ``variables``; raises UsageError."""
    result = Translation()
    given = _gather(options, variables, result.notes)
    result.flags = frozenset(name for name in FLAGS if name in given)
    result.notes += [
        f"{given[name].source} has no effect: {why}"
        for name, why in NO_EFFECT.items()
        if name in given
    ]
    keys = {key: given[name] for name, key in _TEXT_KEYS.items() if name in given}
    for name in ("node_rank", "max_restarts"):
        if one := given.get(name):
            keys[name] = Given(one.source, str(one.whole(0)))
    if one := given.get("nnodes"):
        keys |= node_range(one, "nnodes")
    if one := given.get("nproc_per_node"):
        keys["nproc_per_node"] = Given(one.source, str(_ranks(one)))
    for name in _FILTERS:
        if one := given.get(name):
            keys[name] = Given(one.source, _filter_list(one.value))
    if one := given.get("virtual_local_rank"):
        keys["virtual_local_rank"] = Given(one.source, "true")
    if one := given.get("local_ranks_filter"):
        parts = one.value.split(",")
        result.shown_ranks = frozenset(Given(one.source, p.strip()).whole(0) for p in parts)
    if one := given.get("signals_to_handle"):
        result.stop_signals = _signals(one)
    _translate_rendezvous(given, keys, result)
    result.keys |= {f"launch.{name}": one for name, one in keys.items()}
    return result


def _gather(
    options: Mapping[str, object], variables: Mapping[str, str], notes: list[str]
) -> dict[str, Given]:
    """The options that are set; as in torchrun, an empty value is none."""
    given = {}
    for name in NAMES:
        variable = f"PET_{name.upper()}"
        if options.get(name) is not None:
            one = Given(f"--{name.replace('_', '-')}", str(options[name]))
        else:
            one = Given(variable, variables.get(variable, ""))
        if one.value and (name not in FLAGS or not one.is_variable or one.whole(0)):
            given[name] = one
    if "standalone" in given:
        for name in ("nnodes", "node_rank"):
            if name in given and given[name].is_variable:
                del given[name]
    if used := [f"{one.source}={one.value}" for one in given.values() if one.is_variable]:
        notes.append(f"from the environment: {' '.join(used)}")
    known = {f"PET_{name.upper()}" for name in NAMES}
    notes += [
        f"{name} has no effect: torchrun has no such option"
        for name in sorted(variables)
        if name.startswith("PET_") and name not in known
    ]
    return given


def _translate_rendezvous(
    given: Mapping[str, Given], keys: dict[str, Given], result: Translation
) -> None:
    several = "nnodes" in keys and keys["nnodes"].value != "1"
    if "standalone" in given and several:
        raise UsageError("--standalone is one node: leave --nnodes out, or take --local-nodes")
    backend = given.get("rdzv_backend", Given("", "ftrain"))
    if backend.value not in _BACKENDS:
        raise UsageError(
            f"{backend.source} {backend.value} is not supported: leave it out, ftrain brings its"
            f" own (also accepted: {', '.join(_BACKENDS)})"
        )
    result.assign_node_rank = backend.value not in ("ftrain", "static")
    etcd = backend.value.startswith("etcd")
    server = given.get("rdzv_endpoint") if etcd and "standalone" not in given else None
    if server is not None:
        endpoints = ",".join(with_port(one, ETCD_PORT) for one in server.value.split(","))
        result.keys["store.endpoints"] = Given(server.source, endpoints)
        result.notes.append(f"{backend.source} {backend.value}: using store=etcd at {endpoints}")
    elif backend.value != "ftrain":
        result.notes.append(f"{backend.source} {backend.value}: using ftrain's own rendezvous")
    endpoint = _endpoint(None if etcd else given.get("rdzv_endpoint"), given)
    # An operator names the master also for a single pod, and that name may not resolve yet.
    alone = "nnodes" in keys and not several
    if endpoint and "standalone" not in given and not (alone and endpoint.is_variable):
        keys["rdzv_endpoint"] = endpoint
    if conf := given.get("rdzv_conf"):
        _translate_conf(conf, keys, result)


def _translate_conf(conf: Given, keys: dict[str, Given], result: Translation) -> None:
    ignored, etcd, https = [], "store.endpoints" in result.keys, False
    for item in conf.value.split(","):
        name, _, value = (part.strip() for part in item.partition("="))
        if not (name and value):
            raise UsageError(f"{conf.source} takes KEY=VALUE,KEY=VALUE, not '{conf.value}'")
        if name == "join_timeout" or (name == "timeout" and "join_timeout_s" not in keys):
            keys["join_timeout_s"] = Given(conf.source, value)
        elif name == "last_call_timeout":
            keys["last_call_s"] = Given(conf.source, value)
        elif name == "is_host" and (value in ("1", "t", "y") or BOOLEANS.get(value.lower())):
            keys["node_rank"], result.assign_node_rank = Given(conf.source, "0"), False
        elif etcd and name in _ETCD_KEYS:
            result.keys[_ETCD_KEYS[name]] = Given(conf.source, value)
        elif etcd and name == "protocol":
            https = value.lower() == "https"
        else:
            ignored.append(name)
    if https and "store.ca" not in result.keys:  # it would connect without TLS
        raise UsageError(f"{conf.source} protocol=https: add ca_cert=FILE, the PEM of etcd's CA")
    if ignored:
        result.notes.append(
            f"{conf.source} {', '.join(ignored)} has no effect: the rendezvous is ftrain's own"
        )


def _endpoint(endpoint: Given | None, given: Mapping[str, Given]) -> Given | None:
    if endpoint is not None:
        return Given(endpoint.source, with_port(endpoint.value))
    address, port = given.get("master_addr"), given.get("master_port")
    parts = [one for one in (address, port) if one is not None]
    if not parts:
        return None
    host = address.value.strip("[]") if address else "127.0.0.1"
    host = f"[{host}]" if ":" in host else host
    source = min(parts, key=lambda one: one.is_variable).source
    return Given(source, f"{host}:{port.whole(0) if port else 29500}")


def node_range(nodes: Given, key: str, least: int = 1) -> dict[str, Given]:
    """``N`` or ``MIN:MAX`` as the ``launch`` keys ``key`` and ``min_nodes``."""
    if ":" not in nodes.value:
        return {key: Given(nodes.source, str(nodes.whole(least)))}
    low, high = (Given(nodes.source, part).whole(1) for part in nodes.value.split(":", 1))
    if low > high:
        raise UsageError(f"{nodes.source} {nodes.value}: write MIN:MAX, the smaller number first")
    limits = {key: high, "min_nodes": low} if low < high else {key: high}
    return {name: Given(nodes.source, str(value)) for name, value in limits.items()}


def _ranks(ranks: Given) -> int:
    """A number, or what torchrun makes of cpu, gpu, xpu and auto."""
    word = ranks.value
    if word in RANK_WORDS:
        return count_ranks(ranks.source, word)
    if not (word.isascii() and word.isdigit()):
        raise UsageError(f"{ranks.source} is a number, auto, cpu or gpu, not '{word}'")
    return ranks.whole(1)


def _filter_list(text: str) -> str:
    """torchrun's list, in which two commas stand for one, as the value of an override."""
    from ftrain.configs.parser.compose import override_text

    return override_text(escaped(split_filters(text)))


def _signals(listed: Given) -> tuple[signal.Signals, ...]:
    always = [number.name for number in LAUNCHER_SIGNALS]
    names = [name.strip() for name in listed.value.split(",") if name.strip()]
    for name in names:
        if name not in (*always, *_EXTRA_SIGNALS):
            raise UsageError(
                f"{listed.source}: '{name}' can't stop a job: choose from"
                f" {', '.join((*always, *_EXTRA_SIGNALS))}"
            )
    return tuple(signal.Signals[name] for name in names if name not in always)
