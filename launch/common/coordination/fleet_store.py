"""Where a fleet's coordinators keep their state, as configured."""

from __future__ import annotations

from pathlib import Path

from ftrain.comms.store.base import CoordinatorStore
from ftrain.comms.store.etcd import open_etcd
from ftrain.comms.store.etcd.options import EtcdOptions
from ftrain.comms.store.files import FileStore
from ftrain.configs.schema import StoreConfig
from ftrain.launch.common.coordination.fleet_job import FleetJob


def etcd_options(config: StoreConfig, run_id: str, password: str) -> EtcdOptions:
    """What etcd is opened with; raises ConfigError for what can't be."""
    return EtcdOptions(
        endpoints=tuple(filter(None, config.endpoints.replace(" ", "").split(","))),
        prefix=f"{config.prefix}/{run_id}",
        lease_s=config.lease_s,
        ca=config.ca,
        certificate=config.certificate,
        key=config.key,
        user=config.user,
        password=password,
    )


def open_store(job: FleetJob) -> CoordinatorStore:
    """The fleet's store.  With etcd this process must not fork ranks.

    Raises ConfigError and UsageError for etcd, RunDirectoryError for a directory.
    """
    if job.store.endpoints:
        return open_etcd(etcd_options(job.store, job.run_id, job.store_password))
    return FileStore(Path(job.directory))
