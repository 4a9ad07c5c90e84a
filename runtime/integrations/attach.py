""":func:`attach`: fault tolerance for a framework's trainer."""

from __future__ import annotations

import inspect
import pkgutil
from collections.abc import Callable
from functools import partial
from typing import Any, cast

from ftrain.comms.errors import SessionError
from ftrain.runtime.base.failures import recorded
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.base.rank_process import before_rerun
from ftrain.runtime.integrations.interface import (
    AnyAdapter,
    Attachment,
    FunctionAdapter,
    TrainerAdapter,
    target_of,
)
from ftrain.runtime.integrations.registry import adapter_for, all_adapters, function_adapter
from ftrain.runtime.integrations.versions import check_version

_Call = Callable[..., Any]
_MARK = "_ftrain_attached"  # an attribute, because a trainer need not be hashable
_first = ""
_unfinished: set[object] = set()  # the attachments whose training call has not ended
_functions: set[str] = set()  # that are attached, as their adapters name them


@recorded
def attach[Trainer](
    trainer: Trainer,
    *,
    override_hyperparameters: bool = False,
    config: Any = None,
    replicas: str | None = None,
    shard_data: bool | None = None,
    **objects: Any,
) -> Trainer:
    """Make a trainer fault-tolerant, and return it.

    ::

        ftrain.attach(trainer)
        trainer.train()  # or trainer.fit(model)

    Training then takes snapshots after optimizer steps, and continues from the run's newest
    one if there is any.  On a stop request it saves and raises SystemExit.  The trainer is Hugging
    Face's, Lightning's, or another that has an adapter.  For a training function that has one, the
    result is the function to call in its place.

    Args:
        override_hyperparameters, config: as for :class:`ftrain.Session`.
        replicas, shard_data: likewise, for Hugging Face's and Lightning's Trainer.  The lowest
            replica group that trains writes the trainer's own files.
        objects: further objects with state, by name, such as an EMA model.

    Raises:
        SessionError: this kind of trainer, its version or its strategy is not supported.
    """
    if (for_function := function_adapter(trainer, all_adapters())) is not None:
        attachment = Attachment(config, override_hyperparameters, objects, replicas, shard_data)
        return cast("Trainer", partial(connect_function(for_function, attachment), trainer))
    adapter = adapter_for(type(trainer), all_adapters())
    if adapter is None and inspect.isfunction(trainer):
        raise SessionError(
            f"ftrain.attach() got the function {trainer.__name__}, which has no adapter: pass one "
            "that has an adapter. If it calls such a function or trainer, launch with --attach"
        )
    if adapter is None:
        kind = trainer if isinstance(trainer, type) else type(trainer)
        raise SessionError(
            f"ftrain.attach() got {'the class' if kind is trainer else 'a'} {kind.__name__}: pass "
            "an instance of a trainer that has an adapter, such as Hugging Face's or Lightning's "
            "Trainer, or use ftrain.Session in your own loop"
        )
    if adapter.accepts is not None and not adapter.accepts(trainer):
        raise SessionError(
            f"the adapter for {adapter.trainer} does not accept this {type(trainer).__name__}: "
            "pass ftrain.attach() the one that trains"
        )
    if is_attached(trainer):
        raise SessionError(
            "ftrain.attach() was called twice for this trainer, or after --attach had attached it: "
            f"call it once, before {adapter.method}()"
        )
    attachment = Attachment(config, override_hyperparameters, objects, replicas, shard_data)
    run = connect(trainer, adapter, attachment)
    Patches().wrap(trainer, adapter.method, run)
    return trainer


def is_attached(trainer: Any) -> bool:
    """Whether this trainer has been given to :func:`connect`."""
    return _MARK in vars(trainer)


def is_function_attached(adapter: FunctionAdapter) -> bool:
    """Whether this adapter has been given to :func:`connect_function`."""
    return adapter.function in _functions


def attached_class() -> str:
    """The name of the first trainer class or function that this process has attached, or ""."""
    return _first


def all_have_trained() -> bool:
    """Whether each attached trainer's call has returned or raised."""
    return not _unfinished


def forget_attached() -> None:
    """The script is about to run again in this process, as if for the first time."""
    global _first
    _first = ""
    _functions.clear()
    _unfinished.clear()


def connect(trainer: Any, adapter: TrainerAdapter, attachment: Attachment) -> _Call:
    """The function ``run(train, ...)`` to call in place of the trainer's training method."""
    run = _connect(adapter, attachment, type(trainer).__name__, trainer)
    vars(trainer)[_MARK] = True
    return run


def connect_function(adapter: FunctionAdapter, attachment: Attachment) -> _Call:
    """The function ``run(train, ...)`` to call in place of the adapter's."""
    name = f"{adapter.function.partition(':')[2]}()"
    if is_function_attached(adapter):
        raise SessionError(f"ftrain.attach() was called twice for {name}: call it once")
    run = _connect(adapter, attachment, name)
    _functions.add(adapter.function)
    return run


def _connect(adapter: AnyAdapter, attachment: Attachment, name: str, *trainer: Any) -> _Call:
    global _first
    for tested in adapter.versions:
        check_version(tested)
    given = adapter.connect
    factory: _Call = pkgutil.resolve_name(given) if isinstance(given, str) else given
    if not callable(around := factory(*trainer, attachment)):
        raise SessionError(
            f"the adapter for {target_of(adapter)} returned {around!r} from connect(): it must "
            "return a function run(train, *args, **kwargs)"
        )
    _first = _first or name
    _unfinished.add(token := object())

    def run(train: _Call, /, *arguments: Any, **named: Any) -> Any:
        try:
            attachment.driver.called(name, *trainer)
            return around(train, *arguments, **named)
        finally:
            _unfinished.discard(token)
            attachment.close()

    return run


before_rerun.append(forget_attached)
