"""For how long NCCL retries a transfer between hosts, by its settings in this rank."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path

from ftrain.checkpoint.device import library_versions
from ftrain.comms.environment import RankEnvironment, current_environment
from ftrain.comms.protocol.diagnosis_messages import NCCL_RETRIES_FOR_EVER

_SYSTEM_FILE = "/etc/nccl.conf"
_TIMEOUT_UNIT_S = 4.096e-6  # times two to the power of NCCL_IB_TIMEOUT
_TIMEOUT_DEFAULT = 20  # since NCCL 2.23; every supported torch has a later one
_TIMEOUT_MAX = 31
_RETRIES_MAX = 7  # also the default
_NUMBER = re.compile(r"\s*([+-]?)(0[xX][0-9a-fA-F]+|0[0-7]*|[0-9]+)")
_DECIMAL = re.compile(r"\s*\+?[0-9]+")
_BYTE_MAX = 255
# The first versions of NCCL that take the default for text that does not begin with a number, and
# for a timeout or count that is not just a decimal number of one byte.
_REJECTS_TEXT = (2, 32)
_REJECTS_ALL_BUT_DECIMALS = (2, 32, 4)


class NcclRetries:
    """The retry times of one generation's process groups."""

    def __init__(self, environment: RankEnvironment) -> None:
        context = environment.monitor
        self._places = context.formation.places if context is not None else ()
        self._retry_s: int | None = None

    def of_group(self, backend: str, ranks: Collection[int]) -> int:
        """The retry time in seconds; 0 for another backend, or for ranks on one host."""
        if "nccl" not in backend:
            return 0
        members = set(ranks)
        hosts = {place.host for place in self._places if not members.isdisjoint(place.ranks)}
        if len(hosts) < 2:
            return 0
        if self._retry_s is None:
            version = tuple(map(int, re.findall(r"\d+", library_versions()["NCCL"])))
            self._retry_s = retry_time_s(nccl_settings(current_environment()), version)
        return self._retry_s


def nccl_settings(variables: Mapping[str, str]) -> dict[str, str]:
    """``variables`` with those of NCCL's configuration files.  The first value of a name counts."""
    settings = dict(variables)
    user_file = variables.get("NCCL_CONF_FILE") or f"{variables.get('HOME', '')}/.nccl.conf"
    for path in (user_file, _SYSTEM_FILE):
        with suppress(OSError):
            for line in Path(path).read_text(errors="replace").splitlines():
                name, equals, value = line.partition("=")
                if equals:
                    settings.setdefault(name, value)
    return settings


def retry_time_s(settings: Mapping[str, str], version: tuple[int, ...]) -> int:
    """The time after which this version of NCCL gives up on a link, in seconds and at least one."""

    def number(name: str, default: int) -> int:
        return _leading_number(settings.get(name, ""), default, version)

    def byte(name: str, default: int) -> int:
        if version < _REJECTS_ALL_BUT_DECIMALS:
            return number(name, default)
        text = settings.get(name, "")
        return int(text) if _DECIMAL.fullmatch(text) and int(text) <= _BYTE_MAX else default

    exponent = byte("NCCL_IB_TIMEOUT", _TIMEOUT_DEFAULT)
    if not 0 < exponent <= _TIMEOUT_MAX:
        return NCCL_RETRIES_FOR_EVER
    retries = min(byte("NCCL_IB_RETRY_CNT", _RETRIES_MAX), _RETRIES_MAX)
    seconds = max(retries, 1) * math.ldexp(_TIMEOUT_UNIT_S, exponent)
    if number("NCCL_IB_RESILIENCY_PORT_FAILOVER", 0):
        seconds *= 2  # NCCL turns to another port only after the retries, and retries there too
    return max(round(seconds), 1)


def _leading_number(text: str, default: int, version: tuple[int, ...]) -> int:
    """The value as NCCL reads it with C's ``strtoll``, for which text that is no number is 0."""
    if (found := _NUMBER.match(text)) is None:
        return 0 if text and version < _REJECTS_TEXT else default
    sign, digits = found.groups()
    base = 16 if "x" in digits.lower() else 8 if digits.startswith("0") else 10
    return int(sign + digits, base)
