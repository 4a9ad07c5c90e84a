"""Reads what scripts have logged: W&B's offline files, MLflow's SQLite store, event files."""

from __future__ import annotations

import json
import sqlite3
import struct
from collections import defaultdict
from contextlib import closing

_BLOCK_BYTES = 32768  # a .wandb file is a LevelDB log after a header of 7 bytes


def _wandb_records(path):
    from wandb.proto.wandb_internal_pb2 import Record

    data, at, record = path.read_bytes(), 7, b""
    while at < len(data):
        if (left := -at % _BLOCK_BYTES) and left < 7:
            at += left
            continue
        _, size, kind = struct.unpack_from("<IHB", data, at)
        record += data[at + 7 : at + 7 + size]
        at += 7 + size
        if kind in (1, 4):  # whole, or the last part
            yield Record.FromString(record)
            record = b""


def wandb_runs(folder):
    """The rows of each run id, over all of its offline folders."""
    runs = defaultdict(list)
    for path in sorted(folder.glob("wandb/offline-run-*/run-*.wandb")):
        rows = runs[path.stem.removeprefix("run-")]
        for record in _wandb_records(path):
            if items := record.history.item:
                rows.append({i.key or i.nested_key[0]: json.loads(i.value_json) for i in items})
    return dict(runs)


def mlflow_rows(folder, query):
    with closing(sqlite3.connect(folder / "mlflow.db")) as database:
        return database.execute(query).fetchall()


def mlflow_values(folder, key):
    query = f"SELECT step, value FROM metrics WHERE key = '{key}' ORDER BY timestamp, step"
    return mlflow_rows(folder, query)


def tensorboard_values(folder, tag):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    reader = EventAccumulator(str(folder), purge_orphaned_data=False).Reload()
    return [(event.step, event.value) for event in reader.Scalars(tag)]
