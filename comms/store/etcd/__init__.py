"""The coordinator's store in etcd, version 3.4 or newer.

grpc has threads of its own as soon as it is used, so importing this imports none of it, and a
process that forks ranks must not open such a store.
"""

from __future__ import annotations

from ftrain.comms.environment import quiet_grpc
from ftrain.comms.errors import UsageError
from ftrain.comms.store.base import CoordinatorStore
from ftrain.comms.store.etcd.options import EtcdOptions


def open_etcd(options: EtcdOptions) -> CoordinatorStore:
    """Open the store that ``options`` name, without contacting it yet.

    Raises UsageError for missing packages, ConfigError for an unreadable certificate or key.
    """
    try:
        with quiet_grpc():
            from ftrain.comms.store.etcd.store import EtcdStore

            return EtcdStore(options)
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] not in {"grpc", "google"}:
            raise
        raise UsageError(
            f"to keep the coordinator's state in etcd takes the module {error.name}: pip install"
            " ftrain[etcd]"
        ) from None
