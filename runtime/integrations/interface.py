"""What an adapter for a trainer declares, and what it is given.  Importing this loads no torch."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from ftrain.comms.errors import SessionError
from ftrain.runtime.integrations.versions import parse_requirement

if TYPE_CHECKING:
    from ftrain.runtime.integrations.driver import StepDriver
    from ftrain.runtime.session import Session

_REFERENCE = re.compile(r"\w+(\.\w+)*:\w+")


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainerAdapter:
    """Declares an adapter.  Name it in the entry point group ``ftrain.adapters``.

    Attributes:
        trainer: ``"module:Class"``.  The adapter is also for subclasses, unless they have their
            own.  ftrain does not import the module.
        method: the method that trains.
        connect: a function or class, or ``"module:name"`` to import it only when it is needed.
            ``connect(trainer, attachment)`` is called once, before training, and returns a function
            ``run(train, *args, **kwargs)`` that is called in place of the method.  ``train`` is the
            trainer's own.  Either may raise SessionError to refuse the trainer's settings.
        versions: the tested ranges of packages, each like ``"acme>=1.2,<2"``.  An older version is
            refused, and a newer one gets a warning.
        accepts: for a class whose objects don't all train: whether this one does.  ``--attach``
            leaves the others alone, and ``ftrain.attach`` refuses them.
    """

    trainer: str
    method: str
    connect: str | Callable[[Any, Attachment], Callable[..., Any]]
    versions: Sequence[str] = ()
    accepts: Callable[[Any], bool] | None = None

    def __post_init__(self) -> None:
        _check_fields(self, "trainer")
        if not isinstance(self.method, str) or not self.method.isidentifier():
            raise SessionError(f"TrainerAdapter(method={self.method!r}): give the method's name")
        if not (self.accepts is None or callable(self.accepts)):
            raise SessionError(f"TrainerAdapter(accepts={self.accepts!r}): give a function")


@dataclass(frozen=True, slots=True, kw_only=True)
class FunctionAdapter:
    """Declares an adapter for a training function, in the entry point group ``ftrain.adapters``.

    Attributes:
        function: ``"module:name"``, with the module that defines it.  ftrain does not import that,
            and it can't be the program itself.
        connect: as for a trainer, but called as ``connect(attachment)``.  The ``run`` that it
            returns is called in place of the function, and gets that first.
        versions: as for a trainer.
    """

    function: str
    connect: str | Callable[[Attachment], Callable[..., Any]]
    versions: Sequence[str] = ()

    def __post_init__(self) -> None:
        _check_fields(self, "function")


AnyAdapter = TrainerAdapter | FunctionAdapter


def _check_fields(adapter: AnyAdapter, target: str) -> None:
    kind = type(adapter).__name__
    for field in (target,) if callable(adapter.connect) else (target, "connect"):
        if not isinstance(value := getattr(adapter, field), str) or not _REFERENCE.fullmatch(value):
            raise SessionError(f"{kind}({field}={value!r}): write 'module:name'")
    if isinstance(adapter.versions, str):
        raise SessionError(f"{kind}(versions={adapter.versions!r}): give a list")
    for requirement in adapter.versions:
        parse_requirement(requirement)


def target_of(adapter: AnyAdapter) -> str:
    """The ``"module:name"`` of its class or function."""
    return adapter.function if isinstance(adapter, FunctionAdapter) else adapter.trainer


def trainer_classes(adapter: TrainerAdapter) -> list[type]:
    """The adapter's class, if it is imported.  ``python -m`` may have defined it a second time."""
    module, _, name = adapter.trainer.partition(":")
    modules = [
        sys.modules.get(module),
        sys.modules["__main__"] if module == main_module() else None,
    ]
    found = (getattr(one, "__dict__", {}).get(name) for one in modules)  # no lazy import
    return [kind for kind in found if isinstance(kind, type)]


def main_module() -> str:
    """The name by which the running program could be imported."""
    main = sys.modules.get("__main__")
    if (spec := getattr(main, "__spec__", None)) is not None:
        return str(spec.name)
    return str(getattr(main, "__file__", "")).rpartition("/")[2].removesuffix(".py")


class Attachment:
    """An adapter's access to ftrain, with the arguments of :func:`ftrain.attach`."""

    def __init__(
        self,
        config: Any,
        override: bool,
        objects: Mapping[str, Any],
        replicas: str | None = None,
        shard_data: bool | None = None,
    ) -> None:
        from ftrain.runtime.integrations.driver import StepDriver  # imports torch

        self._driver = StepDriver(config, override, objects, replicas, shard_data)
        self._session: Session | None = None

    def will_resume(self) -> bool:
        """Whether ftrain has state to restore.  If so, don't load the trainer's own checkpoint."""
        return self._driver.will_resume()

    def session(self, **arguments: Any) -> Session:
        """Create the :class:`ftrain.Session`, which restores the state.

        The objects and settings that the user gave to :func:`ftrain.attach` are added to
        ``arguments``.  On a stop request the Session saves and raises SystemExit.  It is closed
        when the training method returns or raises, if the adapter has not closed it.
        """
        from ftrain.runtime.session import driven

        if self._driver.group is not None:
            raise SessionError(
                "this trainer's adapter does not support replica groups: launch without "
                "--replica-groups and --join, or use ftrain.Session in your own loop"
            )
        if self._driver.accumulation:
            raise SessionError(
                "this trainer's adapter can't apply launch.global_accumulation: leave it out, and "
                "set the global batch size in the trainer's own configuration"
            )
        if shared := arguments.keys() & self._driver.arguments.keys():
            raise SessionError(
                f"ftrain.attach() and the trainer's adapter both pass {min(shared)}=… to the "
                "Session: give the object another name"
            )
        self._session = self._driver.create_session(**arguments)
        driven(self._session)
        return self._session

    @property
    def driver(self) -> StepDriver:
        """In place of :meth:`session`: the step driver of the built-in adapters, which also skips
        bad batches in a loop that the adapter can't change.  Its methods are internal.
        """
        return self._driver

    def close(self) -> None:
        """ftrain calls this when the training method returns or raises."""
        if self._session is not None:
            self._session.close()
