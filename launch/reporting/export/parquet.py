"""``ftrain report --parquet``: tables whose schemas are the same for every run."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from ftrain.launch.common.run_files.events import Event, event_fields
from ftrain.launch.reporting.export.output import replacing
from ftrain.launch.reporting.history import JobHistory, RunHistory, Verdict, link_delays
from ftrain.launch.reporting.steps import Chunk, generation_of, is_number, read_chunks, step_of

_INT, _FLOAT, _TEXT, _BOOL = pa.int64(), pa.float64(), pa.string(), pa.bool_()
_SECONDS_BY_NAME = pa.map_(_TEXT, _FLOAT)
_STEP = {"rank": _INT, "generation": _INT, "step": _INT, "superseded": _BOOL}
_ROW_GROUP = 1 << 17


def _schema(**columns: Any) -> pa.Schema:
    return pa.schema({"group": _INT, **columns})


SCHEMAS = {
    "steps": _schema(**_STEP, end_s=_FLOAT, step_s=_FLOAT, batch=_TEXT),
    "values": _schema(**_STEP, name=_TEXT, value=_FLOAT, json=_TEXT),
    "incidents": _schema(
        number=_INT,
        launch=_INT,
        generation=_INT,
        step=_INT,
        detected_s=_FLOAT,
        cause=_TEXT,
        text=_TEXT,
        ranks=pa.list_(_INT),
        recovered=_BOOL,
        detection_s=_FLOAT,
        restart_s=_FLOAT,
        phase_durations_s=_SECONDS_BY_NAME,
        source=_TEXT,
        reason=_TEXT,
        steps_recomputed=_INT,
        samples_lost=_INT,
        check=_TEXT,
        check_reason=_TEXT,
        tracebacks=pa.list_(_TEXT),
        pause_durations_s=_SECONDS_BY_NAME,
        injected=pa.list_(_TEXT),
    ),
    "verdicts": _schema(
        number=_INT,
        launch=_INT,
        generation=_INT,
        step=_INT,
        detected_s=_FLOAT,
        ended_s=_FLOAT,
        syndrome=_TEXT,
        location=_TEXT,
        culprit=_TEXT,
        ranks=pa.list_(_INT),
        nodes=pa.list_(_INT),
        links=pa.list_(pa.list_(_INT)),
        action=_TEXT,
        text=_TEXT,
        lost_s=_FLOAT,
        evidence=_TEXT,
        stacks=pa.map_(_TEXT, _TEXT),
        injected=pa.list_(_TEXT),
    ),
    "links": _schema(wall_s=_FLOAT, sender=_INT, receiver=_INT, nbytes=_INT, delay_s=_FLOAT),
    "quarantines": _schema(node=_INT, cause=_TEXT, began_s=_FLOAT, released_s=_FLOAT, host=_TEXT),
    "launches": _schema(
        began_s=_FLOAT,
        running_s=_FLOAT,
        ended_s=_FLOAT,
        exit_code=_INT,
        coordinator_restarts=_INT,
        time_s=_SECONDS_BY_NAME,
        command=_TEXT,
        end_reason=_TEXT,
    ),
    "protection": _schema(level=_TEXT, wall_s=_FLOAT, lag_steps=_INT),
    "events": _schema(wall_s=_FLOAT, kind=_TEXT, text=_TEXT, json=_TEXT),
}


def write(run: RunHistory, directory: Path) -> None:
    """Write one file per table, without holding a whole table in memory."""
    with ExitStack() as stack:
        writers = {}
        for name, schema in SCHEMAS.items():
            file = stack.enter_context(replacing(directory / f"{name}.parquet"))
            writers[name] = stack.enter_context(pq.ParquetWriter(file, schema, compression="zstd"))
        pending = {name: schema.empty_table() for name, schema in SCHEMAS.items()}
        for name, table in _tables(run):
            pending[name] = pa.concat_tables([pending[name], table])
            if len(pending[name]) >= _ROW_GROUP:
                writers[name].write_table(pending[name])
                pending[name] = SCHEMAS[name].empty_table()
        for name, table in pending.items():
            writers[name].write_table(table)


def _tables(run: RunHistory) -> Iterator[tuple[str, pa.Table]]:
    yield _rows("events", None, list(map(_event_row, run.fleet_events)))
    for job in run.jobs:
        yield _rows("events", job.group, list(map(_event_row, job.events)))
        yield _rows("incidents", job.group, msgspec.to_builtins(job.incidents))
        yield _rows("verdicts", job.group, list(map(_verdict_row, job.verdicts)))
        yield _rows("quarantines", job.group, msgspec.to_builtins(job.quarantines))
        for probe in job.probes:
            yield _rows("links", job.group, msgspec.to_builtins(link_delays(probe)))
        yield _rows("launches", job.group, msgspec.to_builtins(job.launches))
        for level, (wall_s, lag) in job.protection_lag().items():
            yield _columns(
                "protection", job, level=[level] * len(lag), wall_s=wall_s, lag_steps=lag
            )
        for rank, path in job.steps.logs.items():
            for chunk in read_chunks(path):
                yield from _step_tables(job, rank, chunk)


def _step_tables(job: JobHistory, rank: int, chunk: Chunk) -> Iterator[tuple[str, pa.Table]]:
    shared: dict[str, Any] = {
        "rank": np.full(len(chunk.keys), rank),
        "generation": generation_of(chunk.keys),
        "step": step_of(chunk.keys),
        "superseded": job.steps.is_superseded(chunk.keys),
    }
    batches = [msgspec.json.encode(row.get("batch")) for row in chunk.rows]
    yield _columns("steps", job, **shared, end_s=chunk.end_s, step_s=chunk.step_s, batch=batches)
    for name, where, values in chunk.logged():
        others = [None if is_number(value) else msgspec.json.encode(value) for value in values]
        numbers = np.array([value if is_number(value) else 0 for value in values], float)
        yield _columns(
            "values",
            job,
            **{column: array[where] for column, array in shared.items()},
            name=[name] * len(values),
            value=pa.array(numbers, mask=np.array([other is not None for other in others])),
            json=others,
        )


def _verdict_row(verdict: Verdict) -> dict[str, Any]:
    return {**msgspec.to_builtins(verdict), "evidence": json.dumps(verdict.evidence)}


def _event_row(event: Event) -> dict[str, Any]:
    fields = event_fields(event)
    kind, text = str(fields["kind"]), getattr(event, "text", None)
    return {"wall_s": event.wall_s, "kind": kind, "text": text, "json": json.dumps(fields)}


def _rows(table: str, group: int | None, rows: list[dict[str, Any]]) -> tuple[str, pa.Table]:
    return table, pa.Table.from_pylist([row | {"group": group} for row in rows], SCHEMAS[table])


def _columns(table: str, job: JobHistory, **columns: Any) -> tuple[str, pa.Table]:
    group = pa.repeat(pa.scalar(job.group, _INT), len(next(iter(columns.values()))))
    return table, pa.table({"group": group, **columns}, schema=SCHEMAS[table])
