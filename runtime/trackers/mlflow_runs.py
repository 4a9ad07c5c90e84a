"""MLflow: a new run is the earlier attempts' run, and gets only what it does not have.

The fluent functions, Trainer and Lightning all go through ``MlflowClient``.
"""

from __future__ import annotations

from collections.abc import Sequence
from types import ModuleType
from typing import Any

from ftrain.comms.environment import variable
from ftrain.runtime.trackers.history import History
from ftrain.runtime.trackers.wrapping import around

_in_trainer = False


def wrap(history: History, module: ModuleType) -> None:
    """``module`` is ``mlflow.tracking.client``."""
    params: dict[str, dict[str, str]] = {}  # of the resumed runs, by id

    def can_log(run_id: str, key: str, value: object) -> bool:
        """MLflow raises if a parameter changes, such as a path with the time in it."""
        first = params.get(run_id, {}).get(key)
        if first not in (None, str(value)):
            history.say(f"MLflow keeps {first!r} as parameter {key!r}, which is now {str(value)!r}")
        return first in (None, str(value))

    @around(module.MlflowClient, "create_run")
    def create_run(original: Any, client: Any, experiment_id: Any, *args: Any, **kw: Any) -> Any:
        if not history.in_rank:
            return original(client, experiment_id, *args, **kw)
        name = history.next_name("mlflow")
        if (run := _reopen(module, client, history.recall(name), experiment_id)) is not None:
            params[run.info.run_id] = run.data.params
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
        if not pending.keys:
            return module.RunOperations([])  # an asynchronous caller may wait for it
        result = original(client, run_id, key, *args, **kwargs)
        pending.logged()
        return result

    _wrap_batches(history, module, can_log)


def _wrap_batches(history: History, module: ModuleType, can_log: Any) -> None:
    @around(module.MlflowClient, "log_batch")
    def log_batch(
        original: Any,
        client: Any,
        run_id: str,
        metrics: Sequence[Any] = (),
        params: Sequence[Any] = (),
        tags: Sequence[Any] = (),
        synchronous: bool | None = None,
        **kwargs: Any,
    ) -> Any:
        pending = history.unlogged("MLflow", run_id, [metric.key for metric in metrics])
        metrics = [metric for metric in metrics if metric.key in pending.keys]
        params = [param for param in params if can_log(run_id, param.key, param.value)]
        synchronous = True if _in_trainer else synchronous
        result = original(client, run_id, metrics, params, tags, synchronous, **kwargs)
        pending.logged()
        return module.RunOperations([]) if result is None and synchronous is False else result


def _reopen(module: ModuleType, client: Any, run_id: str, experiment_id: Any) -> Any:
    """The run, marked as running; None if it was deleted or is in another experiment or store."""
    if not run_id:
        return None
    try:
        info = client.get_run(run_id).info
    except module.MlflowException as error:
        if error.error_code != "RESOURCE_DOES_NOT_EXIST":
            raise
        return None
    if info.lifecycle_stage != "active" or info.experiment_id != str(experiment_id):
        return None
    client.update_run(run_id, status="RUNNING")
    return client.get_run(run_id)


def wrap_trainer(module: ModuleType) -> None:
    """Trainer queues its metrics in the rank, where a kill would lose them: send them at once."""

    @around(getattr(module, "MLflowCallback", None), "on_log")
    def on_log(original: Any, *args: Any, **kwargs: Any) -> Any:
        global _in_trainer
        _in_trainer = variable("MLFLOW_ENABLE_ASYNC_LOGGING").lower() not in ("1", "true")
        try:
            return original(*args, **kwargs)
        finally:
            _in_trainer = False
