""":func:`attach`: fault tolerance for a framework's trainer."""

from __future__ import annotations

import pkgutil
from collections.abc import Callable
from typing import Any, TypeVar

from ftrain.comms.errors import SessionError
from ftrain.runtime.failures import recorded
from ftrain.runtime.features.patches import Patches
from ftrain.runtime.integrations.interface import Attachment, TrainerAdapter
from ftrain.runtime.integrations.registry import adapter_for, all_adapters
from ftrain.runtime.integrations.versions import check_version

_Trainer = TypeVar("_Trainer")
_Call = Callable[..., Any]
_MARK = "_ftrain_attached"  # an attribute, because a trainer need not be hashable
_first = ""


@recorded
def attach(
    trainer: _Trainer,
    *,
    override_hyperparameters: bool = False,
    config: Any = None,
    replicas: str | None = None,
    shard_data: bool | None = None,
    **objects: Any,
) -> _Trainer:
    """Make a trainer fault-tolerant, and return it.

    ::

        ftrain.attach(trainer)
        trainer.train()  # or trainer.fit(model)

    Training then takes snapshots after optimizer steps, and continues from the run's newest
    one if there is any.  On a stop request it saves and raises SystemExit.  The trainer is Hugging
    Face's, Lightning's, or another that has an adapter.

    Args:
        override_hyperparameters, config: as for :class:`ftrain.Session`.
        replicas, shard_data: likewise, for Hugging Face's and Lightning's Trainer.  The lowest
            replica group that trains writes the trainer's own files.
        objects: further objects with state, by name, such as an EMA model.

    Raises:
        SessionError: this kind of trainer, its version or its strategy is not supported.
    """
    adapter = adapter_for(type(trainer), all_adapters())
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


def attached_class() -> str:
    """The class name of the first trainer that this process has attached, or ""."""
    return _first


def forget_attached() -> None:
    """The script is about to run again in this process, as if for the first time."""
    global _first
    _first = ""


def connect(trainer: Any, adapter: TrainerAdapter, attachment: Attachment) -> _Call:
    """The function ``run(train, ...)`` to call in place of the trainer's training method."""
    global _first
    for tested in adapter.versions:
        check_version(tested)
    factory = adapter.connect
    around = (pkgutil.resolve_name(factory) if isinstance(factory, str) else factory)(
        trainer, attachment
    )
    if not callable(around):
        raise SessionError(
            f"the adapter for {adapter.trainer} returned {around!r} from connect(): it must return "
            "a function run(train, *args, **kwargs)"
        )
    vars(trainer)[_MARK] = True
    _first = _first or type(trainer).__name__

    def run(train: _Call, /, *arguments: Any, **named: Any) -> Any:
        try:
            return around(train, *arguments, **named)
        finally:
            attachment.close()

    return run
