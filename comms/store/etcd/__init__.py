"""The coordinator's store in etcd, version 3.4 or newer.

grpc starts threads as soon as it is used. So only :func:`open_etcd` imports it, and a process that
forks ranks must not open such a store.

- ``options.py``: etcd's endpoints and credentials.
- ``store.py``: implements the interface of ``comms/store/base.py``.
- ``term.py``: one coordinator's leadership, under a lease.
- ``watch.py``: watches for a change of leader.
- ``client.py``: a small etcd client, with several endpoints, deadlines, TLS and authentication.
- ``messages.py``: etcd's messages, from ``etcd.protoset`` (``kv.proto`` and ``rpc.proto``).
- ``trouble.py``: translates grpc and etcd errors into messages with advice.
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
