"""MLflow: a new run is the earlier attempts' run, and gets only what it does not have.

The fluent functions, Trainer and Lightning all go through ``MlflowClient``.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Sequence
from contextvars import copy_context
from functools import partial
from types import ModuleType
from typing import Any

from ftrain.comms.files.background import FileQueue
from ftrain.comms.files.withheld import is_plain_value
from ftrain.runtime.extensions.trackers.history import History, Pending
from ftrain.runtime.extensions.trackers.logged import now_ms
from ftrain.runtime.extensions.trackers.server_values import MlflowValues
from ftrain.runtime.extensions.trackers.wrapping import around

_REOPEN_S = 30.0  # MLflow itself would retry for minutes
_ADDRESS = re.compile(r" at 0x[0-9a-f]+")  # in an object's default text; it differs in each process


def wrap(history: History, module: ModuleType) -> None:
    """Wrap ``MlflowClient`` in ``module``, which is ``mlflow.tracking.client``."""
    params: dict[str, dict[str, str]] = {}  # of the resumed runs, by id
    server = _Server(history)

    def can_log(run_id: str, key: str, value: object) -> bool:
        """MLflow raises if a parameter changes, such as a path with the time in it."""
        first = params.get(run_id, {}).get(key)
        if first is not None and _ADDRESS.sub("", first) != _ADDRESS.sub("", str(value)):
            text = f"MLflow keeps {first!r} as parameter {key!r}, which is now {str(value)!r}"
            if not (is_plain_value(first) and is_plain_value(str(value))):  # the log is stored
                text = f"MLflow keeps the first value of parameter {key!r}, which has changed"
            history.say(text)
        return first in (None, str(value))

    @around(module.MlflowClient, "create_run")
    def create_run(original: Any, client: Any, experiment_id: Any, *args: Any, **kw: Any) -> Any:
        if not history.in_rank:
            return original(client, experiment_id, *args, **kw)
        name = history.next_name("mlflow")
        earlier = history.recall(name)
        if earlier and (run := _reopen(history, client, earlier, experiment_id)) is not None:
            params[run.info.run_id] = run.data.params
            server.reopened(client, run)
        else:
            run = original(client, experiment_id, *args, **kw)
            history.remember(name, run.info.run_id)
        return run

    @around(module.MlflowClient, "log_param")
    def log_param(
        original: Any, client: Any, run_id: str, key: str, value: Any, *args: Any, **kwargs: Any
    ) -> Any:
        kept = value if can_log(run_id, key, value) else params[run_id][key]
        result = original(client, run_id, key, kept, *args, **kwargs)
        return value if result is kept else result

    @around(module.MlflowClient, "log_metric")
    def log_metric(
        original: Any, client: Any, run_id: str, key: str, *args: Any, **kwargs: Any
    ) -> Any:
        pending = history.unlogged("MLflow", run_id, [key])
        given = dict(zip(("value", "timestamp", "step"), args, strict=False)) | kwargs
        if not server.lacks(pending, run_id, key, given.get("step") or 0, given.get("value")):
            pending.logged()
            return module.RunOperations([])  # an asynchronous caller may wait for it
        result = original(client, run_id, key, *args, **kwargs)
        server.sent(pending, [key])
        return _record(pending, result)

    _wrap_batches(history, module, can_log, server)


class _Server:
    """Tells which values the server lacks, if the history may have come from a lost machine."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._values: dict[str, MlflowValues] = {}  # by run id

    def reopened(self, client: Any, run: Any) -> None:
        if self._history.travels:
            latest = getattr(run.data, "_metric_objs", ())
            history = partial(client.get_metric_history, run.info.run_id)
            self._values[run.info.run_id] = MlflowValues(latest, history)

    def lacks(self, pending: Pending, run_id: str, key: str, step: Any, value: Any) -> bool:
        if key not in pending.keys:
            return False
        values = self._values.get(run_id)
        if values is None or pending.record is None or self._history.restored_place is None:
            return True
        return not values.take(pending.record, key, step, value)

    def sent(self, pending: Pending, keys: Iterable[str]) -> None:
        if self._history.travels and (record := pending.record) is not None:
            record.sent_ms = record.sent_ms | dict.fromkeys(keys, now_ms())


def _wrap_batches(history: History, module: ModuleType, can_log: Any, server: _Server) -> None:
    @around(module.MlflowClient, "log_batch")
    def log_batch(
        original: Any,
        client: Any,
        run_id: str,
        metrics: Sequence[Any] = (),
        params: Sequence[Any] = (),
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        pending = history.unlogged("MLflow", run_id, [metric.key for metric in metrics])
        new_metrics = [m for m in metrics if server.lacks(pending, run_id, m.key, m.step, m.value)]
        new_params = [param for param in params if can_log(run_id, param.key, param.value)]
        result = original(client, run_id, new_metrics, new_params, *args, **kwargs)
        server.sent(pending, [metric.key for metric in new_metrics])
        if result is None and (metrics or params) and not (new_metrics or new_params):
            pending.logged()
            return module.RunOperations([])  # an asynchronous caller may wait for it
        return _record(pending, result)


def _record(pending: Pending, result: Any) -> Any:
    """Values in MLflow's queue count as logged once the server has taken them."""
    futures = getattr(result, "_operation_futures", ())

    def completed(_: object = None) -> None:
        if all(future.done() and future.exception() is None for future in futures):
            pending.logged()

    for future in futures:
        future.add_done_callback(completed)
    if not futures:
        completed()
    return result


def _reopen(history: History, client: Any, run_id: str, experiment_id: Any) -> Any:
    """The run, marked as running; None if the store does not return it in time."""
    deadline_s = time.monotonic() + _REOPEN_S
    outcomes: list[Any] = [f"no response in {_REOPEN_S:g} s"]  # the last: the run, or why not

    def reopen() -> None:
        try:
            run = client.get_run(run_id)
            if run.info.lifecycle_stage != "active":
                outcomes.append("it was deleted")
            elif run.info.experiment_id != str(experiment_id):
                outcomes.append("it is in another experiment")
            elif run.info.status == "RUNNING":  # as a kill leaves it
                outcomes.append(run)
            elif time.monotonic() < deadline_s:
                client.update_run(run_id, status="RUNNING")
                end = {"status": run.info.status, "end_time": run.info.end_time}
                history.on_leave.append(partial(client.set_terminated, run_id, **end))
                outcomes.append(client.get_run(run_id))
        except Exception as error:  # each store has its own errors, and the script made no request
            outcomes.append(str(error))

    thread = FileQueue("ftrain-mlflow")
    thread.submit(partial(copy_context().run, reopen))
    thread.close(_REOPEN_S)
    if isinstance(outcome := outcomes[-1], str):
        history.say(f"MLflow starts a new run, because run {run_id} can't be reopened: {outcome}")
        return None
    return outcome
