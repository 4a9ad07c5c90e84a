"""W&B: ``wandb.init`` resumes the earlier attempts' run, and ``log`` leaves out what it has."""

from __future__ import annotations

import json
import os
import time
import weakref
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

from ftrain.comms.environment import variable
from ftrain.runtime.extensions.trackers.history import History
from ftrain.runtime.extensions.trackers.server_values import WandbRows
from ftrain.runtime.extensions.trackers.wrapping import around

_ARGUMENTS_BEFORE_ID = 3
_UPLOAD_S = 11.0  # the agent kills the service by then
_INIT_TIMEOUT_S = 90.0  # W&B's default


def wrap(history: History, wandb: ModuleType) -> None:
    """Wrap ``wandb``.  With ``WANDB_RUN_ID``, every rank and every call would get the same run."""
    forced: set[str] = set()  # the runs that are being resumed without the script's asking
    rows: dict[str, WandbRows] = {}  # by run id

    @around(wandb, "init")
    def init(original: Any, *args: Any, **kwargs: Any) -> Any:
        if not history.in_rank or len(args) > _ARGUMENTS_BEFORE_ID:
            return original(*args, **kwargs)
        name = history.next_name("wandb")
        earlier, run = history.recall(name), None
        if earlier:
            _wait_for_upload(earlier, kwargs)
        if earlier and (added := _resuming(earlier, kwargs)):
            forced.add(earlier)
            try:
                run = original(*args, **kwargs | added)
            except Exception as error:  # if the script's arguments caused it, it comes again below
                history.say(f"W&B can't resume run {earlier}, and starts a new run: {error}")
                if "id" not in added and isinstance(error, wandb.errors.CommError):
                    wandb.setup().assert_service().inform_finish(earlier)  # or the id is "in use"
            finally:
                forced.discard(earlier)
        if run is None:
            run = original(*args, **kwargs)
        history.remember(name, str(run.id))
        if history.travels:
            rows[run.id] = WandbRows(_first_row(run), partial(_next_row, weakref.ref(run)))
        history.on_accept.append(partial(_remember_config, history, weakref.ref(run)))
        if earlier == run.id:
            history.on_leave.append(partial(_put_back, run, history.recall(f"config {earlier}")))
        return run

    @around(getattr(wandb, "Run", None), "_set_run_obj")
    def set_run_obj(original: Any, run: Any, record: Any) -> None:
        """The script sees a new run: it would look for a resumed run's files, and a loaded config
        would refuse or override its values.  The service keeps the loaded ones for the server."""
        own = set(run.config)
        original(run, record)
        if record.run_id in forced:
            run._settings.resumed = False
            for key in set(run.config) - own:
                del run.config._items[key]

    _wrap_log(history, wandb, rows)


def _wrap_log(history: History, wandb: ModuleType, rows: Mapping[str, WandbRows]) -> None:
    @around(getattr(wandb, "Run", None), "log")
    def log(original: Any, run: Any, data: Any, *args: Any, **kwargs: Any) -> None:
        if not (isinstance(data, Mapping) and data and all(isinstance(key, str) for key in data)):
            original(run, data, *args, **kwargs)
            return
        own = rows.get(run.id) if history.in_rank else None
        pending = history.unlogged("W&B", run.id, data, own.compare if own else None)
        if not pending.keys:
            return
        given = dict(zip(("step", "commit"), args, strict=False)) | kwargs
        call = pending.record, pending.place, given.get("step"), given.get("commit")
        if not (own and own.is_on_server(*call)):
            original(run, {key: data[key] for key in pending.keys}, *args, **kwargs)
        pending.logged()


def _first_row(run: Any) -> int:
    """The summary tells where a resumed run continues: ``run.step`` is 0 until the first call."""
    with suppress(Exception):  # W&B's own errors, for a request that the script did not make
        if run.offline or run.disabled:
            return -1
        if (last := run.summary.get("_step")) is not None:
            return int(last) + 1
        if run.summary.get("_timestamp") is None:
            return 0
    return -1


def _next_row(reference: weakref.ref[Any]) -> int:
    with suppress(Exception):  # as for a run that several processes share
        if (run := reference()) is not None:
            return int(run.step)
    return -1


def wrap_service(history: History, module: ModuleType) -> None:
    """W&B's service drops its buffers when its parent dies.  A detached one waits for the agent's
    SIGTERM, and flushes them then."""

    @around(module, "start")
    def start(original: Any, settings: Any) -> Any:
        if history.in_rank and hasattr(module, "start_detached"):
            return module.start_detached(settings)
        return original(settings)


def _remember_config(history: History, reference: weakref.ref[Any]) -> None:
    if (run := reference()) is not None:
        values = {"name": run.name, "config": run.config.as_dict()}
        history.remember(f"config {run.id}", json.dumps(values, default=str), private=True)


def _put_back(run: Any, stored: str) -> None:
    """Another experiment has resumed the run, and has replaced its name and configuration."""
    if stored:
        values = json.loads(stored)
        run.config.update(values["config"], allow_val_change=True)
        run.name = values["name"] or run.name
    run.finish()


def _setting(kwargs: Mapping[str, Any], name: str, argument: str = "") -> Any:
    """What the user has set: as an argument, in ``settings=`` or as a variable; else None."""
    settings = kwargs.get("settings")
    given = settings.get(name) if isinstance(settings, Mapping) else getattr(settings, name, None)
    if name not in getattr(settings, "model_fields_set", (name,)):
        given = None  # a default
    values = kwargs.get(argument or name), given, variable(f"WANDB_{name.upper()}") or None
    return next((value for value in values if value is not None), None)


def _resuming(earlier: str, kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """The arguments that resume the run ``earlier``, as far as the user's own allow it."""
    own_id, resume = _setting(kwargs, "run_id", "id"), _setting(kwargs, "resume")
    branches = _setting(kwargs, "resume_from") or _setting(kwargs, "fork_from")
    if branches or resume not in (None, "allow") or own_id not in (None, earlier):
        return {}
    if own_id and resume:
        return {}
    # For a deleted run the server answers 409, which W&B retries until this timeout.
    limit = {"init_timeout": float(_setting(kwargs, "init_timeout") or _INIT_TIMEOUT_S) / 3}
    given = kwargs.get("settings") or {}
    settings = {**given, **limit} if isinstance(given, Mapping) else given.model_copy(update=limit)
    return {"resume": "allow", "settings": settings} | ({} if own_id else {"id": earlier})


def _wait_for_upload(earlier: str, kwargs: Mapping[str, Any]) -> None:
    """A resumed run continues behind the rows that the server has, so all must have arrived."""
    offline = _setting(kwargs, "mode") in ("offline", "dryrun", "disabled")
    other_run = _setting(kwargs, "run_id", "id") not in (None, earlier)
    if offline or other_run or _setting(kwargs, "resume") in (False, "never"):
        return
    deadline_s = time.monotonic() + _UPLOAD_S
    while _has_orphaned_service(os.getppid()) and time.monotonic() < deadline_s:
        time.sleep(0.02)  # it is the agent's child, so this process can't wait for it


def _has_orphaned_service(agent: int) -> bool:
    with suppress(OSError):
        for child in Path(f"/proc/{agent}/task/{agent}/children").read_text().split():
            with suppress(OSError):  # it has ended
                if Path(f"/proc/{child}/comm").read_bytes() == b"wandb-core\n":
                    return True
    return False
