"""Saves the attributes that a subclass of a trainer adds, from the step in which they change.

What has not changed is in no snapshot: a restarted script creates it again, with its present
settings.  Only a sample of its tensors is saved, to check that.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

import torch

from ftrain.checkpoint.formats.codec import Named
from ftrain.checkpoint.formats.value_types import DICTS, set_attributes
from ftrain.comms.errors import StateError
from ftrain.runtime.base.agreement import Agreement
from ftrain.runtime.base.stop_signals import STOPS
from ftrain.runtime.extensions.checks.unsaved.changes import ChangeWatch
from ftrain.runtime.extensions.checks.unsaved.places import Kind, Place, Search
from ftrain.runtime.script.guesses import Rules, is_near_now
from ftrain.runtime.script.modules import is_scripts
from ftrain.runtime.script.objects import module_of
from ftrain.runtime.script.put_back import HeldValue
from ftrain.runtime.state.loading.resume_notes import NOTES, Note, Severity
from ftrain.runtime.state.models.nested import Captured
from ftrain.runtime.state.tensors.sharding import reshard
from ftrain.runtime.state.tensors.tensor_parts import parts_of, shard_of, storage_of
from ftrain.runtime.state.user.kept import KEPT
from ftrain.runtime.state.user.storable import (
    Storable,
    UnstorableError,
    holds_arrays,
    rebuilt,
)
from ftrain.runtime.state.user.user_state import ValueCheck
from ftrain.runtime.state.values.samples import sample_digest

# Batches change their shapes, which is cheap only in the small state.
_SMALL_BYTES_MAX = 128 * 1024 * 1024  # of all values
_MISSING = object()


@dataclass(frozen=True, slots=True)
class Subclass:
    """An object whose class extends a framework's, and what its adapter knows about it.

    Args:
        batching: the settings that decide which samples a rank's batches have.
        left_out: attributes that belong to the process, and are never saved.
        synced: modules that every rank now and then computes from the model.
    """

    owner: Any
    batching: Sequence[Any] = ()
    left_out: Collection[str] = ()
    synced: Collection[str] = ()


class TrainerAttributes:
    """Saves a trainer's added attributes.  Every rank has to create it before the restore.

    Args:
        registered: the models, optimizers and other objects that the Session saves.
        report: takes a warning, and the name of a value that is in no snapshot; either may be "".
    """

    def __init__(
        self, subclass: Subclass, registered: Iterable[Any], report: Callable[[str, str], None]
    ) -> None:
        self._subclass, self._report, self._check = subclass, report, ValueCheck()
        self._registered = list(_parts(registered))  # alive, so that their ids stay theirs
        self._saved = set(map(id, self._registered))
        tensors = [one for one in self._registered if isinstance(one, torch.Tensor)]
        self._storages = set(map(storage_of, tensors)) - {0}
        self._search = Search(subclass.owner, self._saved, subclass.left_out)
        self._places = places = self._search.places(before_training=True)
        self._first = {one.path: one for one in places}  # as the script has made them
        self._watches: dict[str, ChangeWatch] = {}
        for place in (one for one in places if one.kind is not Kind.HOLDER):
            with suppress(Exception):  # save() meets it again, and names it
                self._watches[place.path] = self._watch(place)
        self._changing: set[str] = set()
        self._unsaved: set[str] = set()  # named in a warning
        self._set_up_flags: set[str] = set()
        self._stop_flags: set[str] = set()  # names of the trainer's attributes
        STOPS.around_handler = weakref.WeakMethod(self._in_signal_handler)
        self._is_new = True  # nothing was loaded
        self._updates, self._thorough = 0, True  # at the newest save(); whenever they have doubled
        self._synced = self._find_synced()
        # An optimizer may write without a trace, and a GPU's sample would come a step late.
        optimized = {id(one) for one in _parts(p.value for p in places if p.kind is Kind.STATEFUL)}
        for place in (one for one in places if one.kind is Kind.TENSORS):
            trained = optimized.intersection(map(id, self._search.tensors(place).values()))
            if trained or place.path in self._synced:
                self._changing.add(place.path)
        self._note_gpu_watches()

    @property
    def changing(self) -> frozenset[str]:
        """The paths that the newest :meth:`save` has included."""
        return frozenset(self._changing)

    @property
    def needs_every_step(self) -> bool:
        """A write on a GPU may show only in the next :meth:`save`, which must not be much later."""
        return self._watches_gpu

    def _note_gpu_watches(self) -> None:
        watches = (one for path, one in self._watches.items() if path not in self._changing)
        self._watches_gpu = any(part.is_cuda for one in watches for part in one.sample)

    def covered(self) -> Iterator[tuple[Any, Any, Any]]:
        """What needs no other warning: each holder and name, and what is restored in place."""
        owner = self._subclass.owner
        yield from ((owner, name, None) for name in self._subclass.left_out)
        for one in self._places:
            in_place = one.path in self._first and self._first[one.path].value is one.value
            yield one.holder, one.key, one.value if in_place else None

    @contextmanager
    def _in_signal_handler(self) -> Iterator[None]:
        """A flag that a stop signal sets is not saved, because it would stop the next launch."""
        live = getattr(self._subclass.owner, "__dict__", {})
        before = dict(live)
        yield
        flags = (name for name, value in live.items() if isinstance(value, int))
        self._stop_flags.update(name for name in flags if before.get(name) is not live[name])

    def _find_synced(self) -> dict[str, bool]:
        """The paths of the ``synced`` modules, each with whether it is the same on all ranks."""
        found = {}
        for place in self._places:
            named = place.holder is self._subclass.owner and place.key in self._subclass.synced
            if named and place.kind is Kind.TENSORS:
                digest = self._watches[place.path].first_digest
                found[place.path] = Agreement().most([digest, -digest]) == [digest, -digest]
        return found

    def _is_saved(self, tensor: torch.Tensor) -> bool:
        return id(tensor) in self._saved or storage_of(tensor) in self._storages

    def _content(self, place: Place) -> Any:
        if place.kind is Kind.TENSORS:
            return self._search.tensors(place)
        return place.value.state_dict() if place.kind is Kind.STATEFUL else place.value

    def _watch(self, place: Place) -> ChangeWatch:
        by_identity = place.kind is not Kind.STATEFUL
        return ChangeWatch(self._content(place), self._is_saved, by_identity=by_identity)

    # ---- saving

    def destinations(self) -> dict[str, Any]:
        """The modules' tensors where :meth:`save` has them, for a restore to fill in place."""
        modules = (one for one in self._places if one.kind is Kind.TENSORS)
        with torch.no_grad():
            found = {p.path: {k: t.detach() for k, t in self._content(p).items()} for p in modules}
        return {"tensors": found}

    def save(self, updates: int, *, replicas_equal: bool) -> dict[str, Any]:
        """The state at a step boundary, after ``updates`` in this process."""
        self._places = self._search.places(before_training=not updates)
        self._thorough = updates <= 1 or updates.bit_length() != self._updates.bit_length()
        self._updates = updates
        state: dict[str, Any] = {"tensors": {}, "objects": {}, "values": {}, "samples": {}}
        room = float(_SMALL_BYTES_MAX)
        for place in self._places:
            path = place.path
            if place.kind is Kind.HOLDER or path in self._unsaved or _is_clock(place):
                continue
            if place.holder is self._subclass.owner and place.key in self._stop_flags:
                continue
            try:
                room -= self._add(state, place, updates, room, replicas_equal)
            except UnstorableError as error:
                self._give_up(place, str(error), updates)
            except Exception as error:  # in the state_dict() of an object that nobody registered
                self._name(path, f"can't be saved ({type(error).__name__}: {error})")
        self._note_gpu_watches()
        present = {one.path for one in self._places}
        state["deleted"] = [
            (one.holder_path, one.key)
            for path, one in self._first.items()
            if path not in present and _was_deleted(one)
        ]
        state["unsaved"] = sorted(self._unsaved)
        state["set_up_flags"] = sorted(self._set_up_flags)
        return state | {"batching": list(self._subclass.batching)}

    def _add(
        self, state: dict[str, Any], place: Place, updates: int, room: float, replicas_equal: bool
    ) -> float:
        """Returns the bytes that it adds to the small state, which has ``room`` for so many."""
        path, content, used = place.path, self._content(place), 0.0
        if path not in self._changing and not self._has_changed(place, content, updates):
            if path in self._first and (sample := self._watches[path].sample):
                state["samples"][path] = Named(sample, path)
            return used
        if place.kind is Kind.TENSORS:
            state["tensors"][path] = self._captured(path, content, replicas_equal)
        else:
            used = self._add_value(state, place, content, room)
        self._changing.add(path)
        return used

    def _has_changed(self, place: Place, content: Any, updates: int) -> bool:
        path, watch = place.path, self._watches.get(place.path)
        if watch is not None and not watch.changed(content, thorough=self._thorough):
            return False
        # Such a flag usually guards what a new process has to do again, like adding a hook.
        is_set_up = updates <= 1 and (self._is_new or path in self._set_up_flags)
        if is_set_up and type(content) is bool:
            self._set_up_flags.add(path)
            self._watches[path] = self._watch(place)
            return False
        return True

    def _captured(self, path: str, tensors: Mapping[str, Any], replicas_equal: bool) -> Any:
        try:
            for name, tensor in tensors.items():
                list(parts_of(name, tensor))
        except StateError:
            raise UnstorableError("has a tensor that is not plain and dense") from None
        frozen, shared = path in self._synced, replicas_equal and self._synced.get(path, False)
        return {name: Captured(tensor, frozen, shared) for name, tensor in tensors.items()}

    def _add_value(self, state: dict[str, Any], place: Place, content: Any, room: float) -> float:
        first = self._first[place.path].value if place.path in self._first else None
        # A container that the set-up has not made may stand for work that a new process repeats.
        is_own = self._search.is_holder if isinstance(first, dict | list | deque) else None
        has_factories = isinstance(first, DICTS)
        storable = Storable(content, self._check, has_factories=has_factories, is_own=is_own)
        is_small = storable.tensor_bytes + storable.other_bytes <= room
        if storable.other_bytes > room:
            raise UnstorableError("is too large to copy in every step")
        tree = Named(storable.tree, place.path) if is_small else storable.tree
        if place.kind is Kind.STATEFUL:
            state["objects"][place.path] = tree
        else:
            where = {"holder": place.holder_path, "key": place.key, "in_place": content is first}
            state["values"][place.path] = where | {"value": tree}
        return storable.other_bytes + (storable.tensor_bytes if is_small else 0)

    def _give_up(self, place: Place, why: str, updates: int) -> None:
        """Report an unsavable value, unless the first step created it, as it will on a restart."""
        path = place.path
        if updates <= 1 and path not in self._changing:
            self._watches[path] = watch = self._watch(place)
            if watch.sample:  # it may be a copy of the model
                self._report("", path)
        else:
            self._name(path, f"changes during training, but {why}")

    def _name(self, path: str, problem: str) -> None:
        self._unsaved.add(path)
        advice = (
            ". If it matters, make it an object with state_dict() and load_state_dict() that "
            "exists before training starts"
        )
        is_editable = is_scripts(module_of(type(self._subclass.owner)))
        self._report(
            f"warning: {path} {problem}. It is in no snapshot, so a restart resets it and may "
            f"change the results{advice * is_editable}",
            path,
        )

    # ---- loading

    def load(self, saved: Mapping[str, Any] | None, *, last: bool) -> None:
        """Load what :meth:`save` returned; ``last``: the start-up hooks have run.

        None: the run is older than this class.
        """
        self._places = self._search.places(before_training=True)
        if saved is None:
            if last and self._places:
                self._warn(
                    f"the resumed run did not save the attributes that "
                    f"{type(self._subclass.owner).__name__} adds, so they start from their initial "
                    "values"
                )
            return
        self._is_new, self._set_up_flags = False, set(saved["set_up_flags"])
        resized = saved["batching"] != list(self._subclass.batching)
        NOTES.extend([Note(Severity.CHANGED, "the batch size")] * resized)
        places = {one.path: one for one in self._places}
        lost = [
            *(p for p, one in saved["tensors"].items() if not self._fill(places.get(p), one)),
            *(p for p, one in saved["objects"].items() if not _load_object(places.get(p), one)),
        ]
        dropped = [p for p, one in saved["values"].items() if resized and self._is_buffer(p, one)]
        for path, one in saved["values"].items():
            if path not in dropped and not self._set(places.get(path), one):
                lost.append(path)
        for holder, key in saved["deleted"]:
            getattr(self._search.holders.get(holder), "__dict__", {}).pop(key, None)
        loaded = {*saved["tensors"], *saved["objects"], *saved["values"]}.difference(dropped, lost)
        self._changing |= loaded
        self._note_gpu_watches()
        if last:
            self._tell(saved, lost, sorted(loaded) if resized else [], dropped)

    def _fill(self, place: Place | None, saved: Mapping[str, torch.Tensor]) -> bool:
        if place is None or place.kind is not Kind.TENSORS:
            return False
        reshard([place.value] if isinstance(place.value, torch.nn.Module) else [])
        live = self._search.tensors(place)
        if live.keys() != saved.keys():
            return False
        parameters = place.value.parameters() if isinstance(place.value, torch.nn.Module) else ()
        fixed = {id(getattr(one, "ds_tensor", one)) for one in parameters}
        with torch.no_grad():
            for name, tensor in live.items():
                source = saved[name]
                if tensor.shape != source.shape and id(tensor) in fixed:
                    raise StateError(
                        f"{place.path}.{name} is {list(source.shape)} in the saved run and "
                        f"{list(tensor.shape)} here: resume with the same module, and under ZeRO-3 "
                        "with the same number of ranks"
                    )
                if (tensor.shape, tensor.dtype) != (source.shape, source.dtype):
                    tensor.data = source.to(tensor.device)
                elif not 0 != storage_of(shard_of(tensor)) == storage_of(shard_of(source)):
                    tensor.copy_(source)
        return True

    def _is_buffer(self, path: str, saved: Mapping[str, Any]) -> bool:
        """Whether training has filled it with tensors, which are taken to be a rank's batches."""
        first = self._first[path].value if path in self._first else None
        empty = first is None or (hasattr(first, "clear") and not first)
        return empty and holds_arrays(saved["value"])

    def _set(self, place: Place | None, saved: Mapping[str, Any]) -> bool:
        holder, key = self._search.holders.get(saved["holder"], _MISSING), saved["key"]
        if holder is _MISSING or (isinstance(holder, list) and key >= len(holder)):
            return False
        if not isinstance(holder, dict | list) and (id(holder), key) in KEPT.names:
            return True
        live = place.value if place is not None else None
        try:
            value = rebuilt(saved["value"], live)
        except UnstorableError:
            return False
        if saved["in_place"]:  # the script may refer to it
            value = HeldValue(live, deep=False).refill(live, value)
        if isinstance(holder, dict | list):
            holder[key] = value
        else:
            set_attributes(holder, {key: value})
        return True

    def _tell(
        self, saved: Mapping[str, Any], lost: list[str], resized: list[str], dropped: list[str]
    ) -> None:
        NOTES.extend(Note(Severity.UNKNOWN, path) for path in (*lost, *saved.get("unsaved", ())))
        if lost:
            self._warn(
                f"the saved run has {', '.join(lost)}, which this script has not created by the "
                "start of training, or not with the same tensors, so the resumed run may differ"
            )
        if resized or dropped:
            parts = [f"{', '.join(dropped)} held each rank's batches and start anew"] * bool(
                dropped
            )
            parts += [f"{', '.join(resized)} continue from a saved rank's values"] * bool(resized)
            self._warn(f"the number of ranks or the batch size has changed: {'; '.join(parts)}")
            return
        if saved["batching"] != list(self._subclass.batching):
            return
        for path, sample in saved["samples"].items():
            watch = self._watches.get(path)
            if watch is not None and watch.sample and watch.first_digest != sample_digest(sample):
                NOTES.append(
                    Note(Severity.LOST, path, "create it in the same way in every process")
                )
                self._warn(
                    f"{path} has other values than in the saved run, which took it for a constant, "
                    "so the resumed run may differ: create it in the same way in every process, or "
                    "pass it to ftrain.attach() if training changes it"
                )

    def _warn(self, text: str) -> None:
        self._report(text, "")


def _load_object(place: Place | None, saved: Any) -> bool:
    if place is None or place.kind is not Kind.STATEFUL:
        return False
    place.value.load_state_dict(rebuilt(saved))
    return True


def _is_clock(place: Place) -> bool:
    """A time of day, as for a limit on the process's running time."""
    is_now = type(place.value) is float and is_near_now(place.value)
    return is_now and bool(Rules.CLOCK_ATTRIBUTE.search(str(place.key)))


def _was_deleted(place: Place) -> bool:
    return place.key not in getattr(place.holder, "__dict__", (place.key,))


def _parts(objects: Iterable[Any]) -> Iterator[Any]:
    """The objects, with their modules, parameters and inner optimizers."""
    for one in objects:
        yield one
        if isinstance(one, torch.nn.Module):
            yield from (*one.modules(), *one.parameters(), *one.buffers())
        elif isinstance(one, list | tuple | Mapping):
            yield from _parts(one.values() if isinstance(one, Mapping) else one)
        elif isinstance(one, torch.optim.Optimizer):
            yield from (parameter for group in one.param_groups for parameter in group["params"])
            if isinstance(inner := vars(one).get("optimizer"), torch.optim.Optimizer):
                yield inner
