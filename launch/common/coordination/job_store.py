"""What a job's coordinators keep in etcd, so that the next leader can go on from it."""

from __future__ import annotations

import hashlib
import hmac
import zlib
from dataclasses import dataclass, field, replace

import msgspec

from ftrain.checkpoint.protocol.retention import VersionKey
from ftrain.comms.environment import etcd_password_from_environment
from ftrain.comms.errors import UsageError
from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.key_exchange import is_short
from ftrain.comms.protocol.messages import VersionId
from ftrain.comms.store.base import STATE_BYTES_MAX, CoordinatorStore
from ftrain.comms.store.etcd import open_etcd
from ftrain.comms.wire import BAD_INPUT
from ftrain.configs.schema import StoreConfig
from ftrain.launch.common.coordination.fleet_store import etcd_options
from ftrain.launch.common.validation.joining import join_request
from ftrain.recovery.protocol.membership.records import MembershipHard

_JSON_BYTES_MAX = 256 * STATE_BYTES_MAX


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredJob:
    """The value of the job's state key, as compressed JSON."""

    launch: str = ""  # the newest launch; "": there was none
    settings: str = ""  # its settings_digest()
    hard: MembershipHard | None = None  # may still be of an earlier launch
    withdrawn: frozenset[VersionId] = frozenset()  # as in recovery.json
    published: VersionKey | None = None
    leader: int = -1  # the newest leader's node
    supervisors: dict[int, str] = field(default_factory=dict)  # Election.supervisor, by node

    @property
    def has_begun(self) -> bool:
        """Whether a coordinator has saved anything in the newest launch."""
        return self.hard is not None and self.hard.launch == self.launch

    @property
    def may_be_running(self) -> bool:
        """Whether a launch began and recorded no end."""
        ended = self.has_begun and self.hard is not None and self.hard.ended >= 0
        return bool(self.launch) and not ended

    def encode(self) -> bytes:
        """If it is too large, the open incident loses its list of failures but keeps its cause."""
        data, hard = zlib.compress(msgspec.json.encode(self), 1), self.hard
        if len(data) > STATE_BYTES_MAX and hard and hard.incident and hard.incident.failures:
            hard = replace(hard, incident=replace(hard.incident, failures=()))
            return replace(self, hard=hard).encode()
        return data


def decode_job(data: bytes | None) -> StoredJob:
    """Raises :class:`UsageError` for what :meth:`StoredJob.encode` did not make."""
    if data is None:
        return StoredJob()
    try:
        text = zlib.decompressobj().decompress(data, _JSON_BYTES_MAX)
        return msgspec.json.decode(text, type=StoredJob)
    except (zlib.error, *BAD_INPUT) as error:
        raise UsageError(
            f"etcd holds something other than a job's state for this run ({error}): delete the"
            " run's keys, or choose another store.prefix"
        ) from None


def open_job_store(config: StoreConfig, name: str) -> CoordinatorStore:
    """The store of the job whose hosts meet under ``name``; raises as :func:`open_etcd`."""
    return open_etcd(etcd_options(config, f"{name}/job", etcd_password_from_environment()))


def settings_digest(job: JobSpec) -> str:
    """A digest that is equal on hosts with the same secret, script and shared settings."""
    facts, secret = msgspec.json.encode(join_request(job).facts), bytes.fromhex(job.secret)
    if is_short(secret):  # whoever reads etcd can test guesses, so each is made expensive
        secret = hashlib.scrypt(secret, salt=facts, n=1 << 15, r=8, p=1, maxmem=64 << 20)
    return hmac.new(secret, facts, "sha256").hexdigest()
