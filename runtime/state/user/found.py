"""Saves and restores the *found* values: those that the early warning has found to carry over.

Nobody has asked for them to be saved, so saving one must never end training or mislead a restarted
script.  A value that can't be stored at a boundary is left out, and the user is told once.

A value may *need* others: a variable that says which file is open must not come back without the
file.  It is saved and restored only if they are too, or are still what the set-up made them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

import msgspec
import torch
from msgspec.structs import replace

from ftrain.checkpoint.formats.codec import Named, decode_tree, encode_tree
from ftrain.checkpoint.formats.value_types import attributes_of, set_attributes
from ftrain.runtime.script.guesses import is_secret
from ftrain.runtime.script.handles import is_future, is_handle
from ftrain.runtime.script.look import Key
from ftrain.runtime.script.modules import is_scripts
from ftrain.runtime.script.objects import CONTAINERS, classes, is_atom, is_loader, module_of
from ftrain.runtime.script.put_back import HeldValue
from ftrain.runtime.state.models.nested import is_plain_class
from ftrain.runtime.state.user.addresses import UNSET, Address, Slot
from ftrain.runtime.state.user.kept import KEPT
from ftrain.runtime.state.user.kept_instances import Reference
from ftrain.runtime.state.user.kept_objects import STATE_FORM, can_store, has_state
from ftrain.runtime.state.user.storable import (
    Storable,
    TooLargeError,
    UnstorableError,
    holds_arrays,
    rebuilt,
)
from ftrain.runtime.state.user.user_state import ValueCheck
from ftrain.runtime.state.values.walker import Reading, Walker

BYTES_MAX = 32 * 1024 * 1024  # of all values: the training thread may copy them in every step
# Their state_dict() is a collective, and a boundary may be described on one rank alone.
_SHARDING = ("torch.distributed.fsdp.", "deepspeed.", "megatron.")
_PER_RANK = "depend on the rank or its batches"


class Found(msgspec.Struct, frozen=True):
    """A found value, as snapshots list it.

    Args:
        subject: its name in messages, which the objects of one class share.  It is "" for a value
            that is never named: it may not change at all, or only another value needs it.
        keep: the advice for saving it with ``ftrain.keep``.
        ignore: the advice for declaring it harmless.
        set_up: the digest of its value before training; None if that is not known.
        outline: the same without its tensors' elements, which may be random.
    """

    address: Address
    subject: str = ""
    keep: str = ""
    ignore: str = ""
    needs: tuple[Address, ...] = ()
    set_up: int | None = None
    outline: int | None = None


@dataclass(frozen=True, slots=True)
class SetUp:
    """What the script of this process had made a value before its training began."""

    reading: Reading
    is_empty: bool

    @property
    def outline(self) -> int | None:
        """The digest without the tensors' elements; None if the value is too large."""
        return None if self.reading.left_out else self.reading.host_digest

    def digest(self, *, wait: bool) -> int | None:
        """None if it is too large, or if its sample is still on a GPU and ``wait`` is False."""
        reading = self.reading
        return reading.digest if not reading.left_out and (wait or reading.ready) else None


class Circumstances(msgspec.Struct, frozen=True):
    """What a set-up may depend on.  It tells why a value starts otherwise than in the saved run.

    Args:
        share: the rank, its replica group and the number of ranks.
        program: a digest of the command and the script's source.
        launch: the launch's name if the user has said that it differs on purpose, and else "".
        batching: the batch size and the batches of an epoch; () until the loop has started.
    """

    share: tuple[int, ...] = ()
    program: int = 0
    launch: str = ""
    batching: tuple[int | None, ...] = ()


class Report(Protocol):
    """Tells the user."""

    def unsaved(self, value: Found, error: Exception) -> None:
        """A snapshot lacks ``value`` because of ``error``."""

    def not_restored(self, text: str) -> None:
        """Some saved values start anew."""


class FoundValues:
    """The found values of one run.  It does nothing until :meth:`open` has been called."""

    def __init__(self) -> None:
        self._report: Report | None = None
        self._objects: Mapping[str, Any] = {}
        self._circumstances = Circumstances()
        self._set_up: Mapping[Key, SetUp] = {}
        self._check = ValueCheck()

        self._found: dict[Address, Found] = {}
        self._listed = b""  # the circumstances and the list of them, encoded
        self._in_place: dict[Address, Reference] = {}  # the objects that steps have not replaced
        self._too_large: set[Address] = set()

        # What a restore has brought, until the first batch.
        self._loaded: Mapping[str, Any] = {}
        self._pending: dict[Address, tuple[bool, bytes]] = {}
        self._batches: dict[Address, object] = {}  # pending, and the batching that they need
        self._device = torch.device("cpu")
        self._is_training = False
        self._anew: set[Address] = set()  # saved, but on purpose not restored
        self.restored: dict[Key, bool] = {}  # from then on, both kinds by their keys in a ``Look``

    @property
    def names(self) -> set[str]:
        """The names of the variables and attributes."""
        return {address.name for address in self._found}

    @property
    def restored_names(self) -> set[str]:
        """The names of those that a restore has brought, until the first batch."""
        listed = _decoded(self._loaded)[1] if self._loaded else []
        addresses = [*self._pending, *(listed[n].address for n in self._loaded.get("values", ()))]
        return {address.name for address in addresses}

    @property
    def subjects(self) -> list[str]:
        """Their names in messages."""
        return sorted({one.subject for one in self._found.values()} - {""})

    def open(self, report: Report) -> None:
        """A generation begins, and its restore follows."""
        self._report, self._is_training = report, False

    def start(self, set_up: Mapping[Key, SetUp], circumstances: Circumstances) -> None:
        """The script's set-up is over."""
        self._set_up, self._circumstances = set_up, circumstances

    def start_loop(self, batching: tuple[int | None, ...]) -> None:
        """The data is known, which a trainer has not made by the end of the set-up."""
        self._circumstances = replace(self._circumstances, batching=batching)
        self._list()
        batches, self._batches = self._batches, {}
        self._drop({address for address, then in batches.items() if then != batching}, _PER_RANK)

    def follow(self, objects: Mapping[str, Any]) -> None:
        """Take the registered objects and layers, by the labels that addresses begin with."""
        self._objects = objects

    def stop(self) -> None:
        """Save nothing more."""
        vars(self).update(vars(FoundValues()))

    def add(self, values: Iterable[Found], replaced: Collection[Key] = ()) -> None:
        """Save ``values`` from now on.  ``replaced``: those whose objects steps have replaced."""
        for one in values:
            slot = Slot(one.address, self._objects)
            set_up = self._set_up.get(slot.key)
            known = self._found.get(one.address)
            if known is None and slot.key not in replaced:
                self._stays(one.address, slot.get())
            # It may be listed already, but only as what another value needs.
            if known is None or one.subject or (one.needs and not known.subject):
                digest = set_up and set_up.digest(wait=not self._is_training)
                outline = set_up and set_up.outline
                self._found[one.address] = replace(one, set_up=digest, outline=outline)
        self._list()

    def _list(self) -> None:
        self._listed = msgspec.msgpack.encode((self._circumstances, list(self._found.values())))

    def _stays(self, address: Address, value: Any) -> None:
        if not (is_atom(value) or value is UNSET):
            self._in_place[address] = Reference(value)

    # ---- saving

    def state(self) -> dict[str, Any]:
        """The values for a snapshot, which shares their tensors; {} if there are none."""
        if not self._found:
            return {}
        saved: dict[Address, Any] = {
            address: [in_place, decode_tree(encoded, self._device)]
            for address, (in_place, encoded) in self._pending.items()
        }
        lacking: set[Address] = set()
        room = float(BYTES_MAX)
        for address, one in self._found.items():
            try:
                room -= self._add_value(saved, one, room)
            except Exception as error:  # a state_dict() may fail, or a thread change a container
                lacking.add(address)
                self._tell(one, error)
        for one, needed in self._without_needs(lacking):
            if saved.pop(one.address, None) is not None:
                why = f"is set together with {needed.name}, which can't be saved"
                self._tell(one, DoubtError(why))
        values = {n: saved[address] for n, address in enumerate(self._found) if address in saved}
        return {"list": self._listed, "values": values}

    def _add_value(self, saved: dict[Address, Any], one: Found, room: float) -> float:
        """Add the value to ``saved`` if there is something to save, and return its bytes."""
        address = one.address
        slot = Slot(address, self._objects)
        value = slot.get()
        if value is UNSET or is_future(value) or not KEPT.names.isdisjoint(slot.keys_on_the_way):
            return 0
        if address in self._too_large:
            raise _SilentError
        in_place = address in self._in_place and self._in_place[address]() is value
        if not in_place:
            self._in_place.pop(address, None)
        if in_place and not (one.subject or can_store(value) or _is_container(value)):
            return 0  # such as the model, which a new process has too
        if is_handle(value):
            raise _SilentError
        storable = Storable(
            _state_of(value, in_place=in_place) if has_state(type(value)) else value,
            self._check,
            has_factories=in_place,
            is_own=_is_own,
            is_replaced=True,
        )
        if storable.has_secrets or is_secret(address.name, value):
            raise DoubtError("may hold a secret, which the checkpoints would show")
        if storable.has_paths:
            raise DoubtError("holds paths, which a branch of the run must not inherit")
        if (nbytes := storable.tensor_bytes + storable.other_bytes) > room:
            raise TooLargeError("is too large to copy in every step")
        saved[address] = [in_place, Named(storable.tree, one.subject or address.name)]
        return nbytes

    def _tell(self, one: Found, error: Exception) -> None:
        if isinstance(error, TooLargeError):  # finding that out again would cost time
            self._too_large.add(one.address)
        if self._report and one.subject and not isinstance(error, _SilentError):
            self._report.unsaved(one, error)

    def _tell_anew(self, text: str) -> None:
        if self._report:
            self._report.not_restored(text)

    def _without_needs(self, lacking: set[Address]) -> list[tuple[Found, Address]]:
        """The values that need one of ``lacking``, directly or not, each with what it needs."""
        found, pending = [], list(lacking)
        for needed in pending:
            for one in self._found.values():
                if needed in one.needs and one.address not in pending:
                    found.append((one, needed))
                    pending.append(one.address)
        return found

    # ---- restoring

    def load(self, saved: Mapping[str, Any], device: torch.device) -> None:
        """Take an earlier :meth:`state`.  :meth:`assign` then sets the values."""
        self._loaded, self._device, self._pending = saved if self._report else {}, device, {}
        if self._is_training:  # it comes from another replica group
            self.assign()
            self.end_restore()

    def assign(self) -> None:
        """Set the restored values, wherever their function or object exists by now.

        It is called again after start-up code that the values already reflect.
        """
        if self._loaded and self._circumstances.share:  # else the set-up is not over
            self._take_up(self._loaded)
            self._loaded = {}
        for address, (in_place, encoded) in list(self._pending.items()):
            slot = Slot(address, self._objects)
            is_due = slot.exists and address not in self._batches
            if not is_due or any(map(KEPT.decides, slot.keys_on_the_way)):
                continue
            try:
                _restore(slot, decode_tree(encoded, self._device), in_place=in_place)
            except Exception as error:  # the script may have been edited
                del self._pending[address]
                name = self._found[address].subject or address.name
                self._tell_anew(f"{name} starts anew, because its saved value {why_not(error)}")
            if in_place:
                self._stays(address, slot.get())

    def end_restore(self) -> None:
        """A batch is about to be drawn, so the values are the script's own again."""
        saved = (*self._pending, *self._anew)
        self.restored = {Slot(at, self._objects).key: at in self._pending for at in saved}
        self._pending, self._anew, self._is_training = {}, set(), True

    def _take_up(self, saved: Mapping[str, Any]) -> None:
        """Go on saving the values of ``saved``, and choose those to restore."""
        then, listed = _decoded(saved)
        values = {listed[number].address: pair for number, pair in saved["values"].items()}
        now = self._circumstances
        is_resized = then.share != now.share or now.batching not in ((), then.batching)
        is_edited = then.program != now.program or now.launch not in ("", then.launch)
        self.add(listed, replaced={Slot(one.address, self._objects).key for one in listed})
        self._pending = {
            address: (in_place, encode_tree(tree)) for address, (in_place, tree) in values.items()
        }
        edited, of_rank = set[Address](), set[Address]()
        for one in (one for one in listed if one.address in values):
            own, tree = self._found[one.address], values[one.address][1]
            set_up = self._set_up.get(Slot(one.address, self._objects).key)
            # Arrays that training has put into an empty place are taken for a rank's batches.
            is_batch = bool(set_up and set_up.is_empty) and holds_arrays(tree)
            if _differ(one.outline, own.outline) and (is_edited or _is_untrained(one, tree)):
                edited.add(one.address)
            elif is_resized and (is_batch or _differ(one.set_up, own.set_up)):
                of_rank.add(one.address)
            elif is_batch and not now.batching:
                self._batches[one.address] = then.batching
        self._drop(edited, "have other initial values")
        self._drop(of_rank, _PER_RANK)

    def _drop(self, addresses: set[Address], why: str) -> None:
        """Don't restore these values, the same ones of other objects, and those that need them."""
        subjects = {self._found[address].subject for address in addresses} - {""}
        dropped = addresses | {at for at, one in self._found.items() if one.subject in subjects}
        dropped.update(one.address for one, _ in self._without_needs(dropped))
        dropped &= self._pending.keys()
        self._anew |= dropped
        self._pending = {at: one for at, one in self._pending.items() if at not in dropped}
        if names := ", ".join(sorted({self._found[one].subject for one in dropped} - {""})):
            self._tell_anew(f"these values {why}, and start anew: {names}")


class DoubtError(UnstorableError):
    """The value can be stored, but only the user knows whether it should be."""


class _SilentError(Exception):
    """The value is left out, and there is nothing to tell."""


def why_not(error: Exception) -> str:
    """Why a value was not saved or restored, worded to follow its name."""
    is_worded = isinstance(error, UnstorableError)
    return str(error) if is_worded else f"raises {type(error).__name__}: {error}"


def _decoded(saved: Mapping[str, Any]) -> tuple[Circumstances, list[Found]]:
    return msgspec.msgpack.decode(saved["list"], type=tuple[Circumstances, list[Found]])


def _is_own(kind: type) -> bool:
    """Whether a restore may make its objects anew.  The script itself has to make kept ones."""
    return is_scripts(module_of(kind)) and is_plain_class(kind) and not KEPT.has_objects_of(kind)


def _is_container(value: Any) -> bool:
    return issubclass(type(value), CONTAINERS)


def _state_of(value: Any, *, in_place: bool) -> Any:
    """The ``state_dict()`` of an object that a restarted script has in the same place."""
    parts = list(value.modules()) if isinstance(value, torch.nn.Module) else [value]
    modules = {f"{module_of(kind)}." for part in parts for kind in classes(type(part))}
    if any(module.startswith(_SHARDING) for module in modules):
        raise UnstorableError("is sharded")
    if not in_place or is_loader(type(value)) or isinstance(value, torch.optim.Optimizer):
        raise UnstorableError(f"holds a {type(value).__name__}")
    return {STATE_FORM: value.state_dict()}


def _is_untrained(one: Found, tree: Any) -> bool:
    """Whether the saved value is still the one of its set-up, as that of a setting is."""
    return Walker(()).of(tree).digest == one.set_up


def _differ(then: int | None, now: int | None) -> bool:
    return None not in (then, now) and then != now


def _restore(slot: Slot, tree: Any, *, in_place: bool) -> None:
    live = slot.get()
    if type(tree) is dict and list(tree) == [STATE_FORM]:
        if live is not UNSET and live is not None:  # else a start-up hook creates it
            live.load_state_dict(rebuilt(tree[STATE_FORM]))
        return
    value = rebuilt(tree, live)
    if in_place and type(live) is type(value) and _is_own(type(live)):
        set_attributes(live, attributes_of(value))
    elif in_place:  # other code may refer to it
        with torch.inference_mode(isinstance(live, torch.Tensor) and live.is_inference()):
            slot.set(HeldValue(live).refill(live, value))
    else:
        slot.set(value)
