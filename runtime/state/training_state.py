"""Reads the state of a rank's models, optimizers and other registered objects, and loads it back.

The *registered* objects are those that the script has passed to its Session.  Their state has two
parts:
    Tensors: parameters, optimizer state, and *nested* tensors, which ``nested.py`` finds inside
        other values such as a ``state_dict``.  They are copied one by one, and each is marked with
        when it may change (``Changes``).
    The *small tree*: everything else.  It is taken at the step boundary as one tree of plain
        values, in which references stand for the nested tensors.

The *layout* is the cached list of the parameters and the optimizer state.  A tensor has *moved* if
its data is at another address than when the layout was built.  A *holding* says where a rank's
shard lies in the global tensor, and which ranks hold the same bytes.  A *share* is the string that
names such a set of ranks.  An *inner* optimizer is one that a registered optimizer wraps.
*Imported* weights come from another checkpoint format, and are loaded to begin a run.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import chain, filterfalse
from math import inf
from operator import call
from typing import Any, Protocol, runtime_checkable

import torch

from ftrain.checkpoint.formats.codec import Deferred, Item, decode_tree, encode_tree
from ftrain.checkpoint.formats.header import SMALL_BYTES_MAX
from ftrain.checkpoint.formats.value_types import DICTS
from ftrain.checkpoint.tensors import Changes, StateTensor, storages_of, weakened
from ftrain.comms.errors import RestoreLimitError, SessionError, StateError
from ftrain.runtime.base.notices import show_once
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.state.gradients.pending import STATE_KEY as GRADIENTS
from ftrain.runtime.state.gradients.pending import PendingGradients
from ftrain.runtime.state.loading.owner import Owner
from ftrain.runtime.state.loading.source import RestoreSource
from ftrain.runtime.state.models.description import describe
from ftrain.runtime.state.models.inner_tensors import InnerTensors
from ftrain.runtime.state.models.modules import Modules, current_name, plain_name, same, values_in
from ftrain.runtime.state.models.nested import (
    INLINE_BYTES_MAX,
    Extraction,
    Insertion,
    Root,
    is_changed,
    references_in,
)
from ftrain.runtime.state.models.places import Places
from ftrain.runtime.state.models.trainable import Trainable
from ftrain.runtime.state.optimizers.fused_adam import is_fused_adam, scaled_sharding
from ftrain.runtime.state.optimizers.optimizer_state import is_zero, kept_by, moments_ahead
from ftrain.runtime.state.optimizers.overrides import (
    inner_optimizers,
    load_optimizer,
    optimizer_entries,
    optimizer_overrides,
    steps_prevented,
)
from ftrain.runtime.state.optimizers.replication import Unequal, own_holding, per_rank_optimizers
from ftrain.runtime.state.schedules.hyperparameters import NESTED_KEY, Hyperparameters, groups_of
from ftrain.runtime.state.seeding.batch_groups import BatchGroup, batch_group_of
from ftrain.runtime.state.tensors.fsdp1 import fsdp1_units, is_flattened
from ftrain.runtime.state.tensors.sharding import (
    DECLARATION,
    Holding,
    holdings,
    is_dtensor,
    key_of,
    local_part,
    moment_holding,
)
from ftrain.runtime.state.tensors.tensor_parts import (
    is_wrapper,
    parts_of,
    require_readable,
    shard_of,
    state_tensors,
)

_SCALER_TENSORS = {"scale": "_scale", "_growth_tracker": "_growth_tracker"}  # key: attribute
_STATE_WITNESSES = 12  # from each end of the optimizer state


@runtime_checkable
class Stateful(Protocol):
    """An object that can return its state and load it again."""

    def state_dict(self) -> dict[str, Any]: ...

    def load_state_dict(self, state: dict[str, Any]) -> Any: ...


@dataclass(frozen=True, slots=True)
class StateLayout:
    """The list of a rank's parameters and optimizer state tensors, and where their memory is.

    It refers to GPU memory weakly, so that the script can free it.  Only a layout that is built
    during a restore keeps that memory allocated.
    """

    tensors: tuple[StateTensor, ...]  # parameters first, in an order that all ranks share
    skeleton: bytes  # encoded: parameter names and the optimizers' tensors, without their bytes
    numbers: bool  # the optimizers' state holds values that are no dense tensors
    places: Places
    live: Mapping[str, torch.Tensor]  # the parameters and optimizer state themselves, by name
    overriding: tuple[str, ...]  # optimizers with a state_dict of their own
    per_rank: frozenset[str] = frozenset()  # optimizers whose state each rank saves for itself


class TrainingState:
    """Captures and restores the state of the objects that one rank has passed to its Session.

    Frameworks such as DeepSpeed and Megatron have subclasses.

    Args:
        models, optimizers: the models and the optimizers, by name.
        objects: all other objects by name, or lists or dicts of them.  An object without
            ``state_dict`` and ``load_state_dict`` raises :class:`SessionError`.
        override_hyperparameters: whether hyperparameters that were edited in the script win over
            the saved ones.
    """

    owner = Owner()
    # Whether the ranks may be a script's own pipeline stages, which a restore tells by the names of
    # their parameters.  A framework's subclass knows its layout, and has its own rules.
    finds_stages_by_names = True

    def __init__(
        self,
        models: Mapping[str, torch.nn.Module],
        optimizers: Mapping[str, torch.optim.Optimizer],
        objects: Mapping[str, Any],
        rank: int,
        world_size: int = 1,
        *,
        override_hyperparameters: bool = False,
    ) -> None:
        for name, model in models.items():
            _require_dense(name, model)
        self.models = dict(models)
        self.optimizers = dict(optimizers)
        self.objects = _stateful(objects)
        self._optimizers = self.optimizers  # later with those inside of them
        self._wrappers = any(
            not type(o).__module__.startswith("torch.optim.") for o in optimizers.values()
        )
        self.overrides = override_hyperparameters
        # These wait for finish_load(): the entries of custom ``state_dict`` methods, and the states
        # of objects whose tensors are not filled yet.
        self._entries: Mapping[str, Any] = {}
        self._waiting: dict[str, Any] = {}
        self._inserted: list[StateTensor] = []  # the nested tensors of the state being loaded
        self._saved_per_rank: frozenset[str] | None = None  # while a state is being loaded
        self._extraction = Extraction(rank, world_size)  # of the newest small tree
        self._unreleased = False  # the extraction may still hold tensors
        self._quick = False  # small() is called for a quick description
        self._described: tuple[StateTensor, ...] = ()
        self._witnesses: tuple[tuple[StateTensor, ...], tuple[StateTensor, ...]] = (), ()
        self._keeps_tensors: Callable[[Any], bool] = lambda value: False
        self._unsaved: tuple[str, ...] = ()  # prefixes of tensors that the loaded state lacks
        self._attached: dict[str, tuple[Sequence[StateTensor], str]] = {}
        self._also_trained: set[int] = set()  # see add_trained()
        self.source: RestoreSource | None = None  # of the newest restore, until a step begins
        self.rank = rank
        self.world_size = world_size
        self.adopted_topology = ""  # set if a restore has switched to the layout of an older run
        self.restores_same_model = False  # the saved run's set-up had made the same parameters
        self.defers_reading = False  # the newest small tree has values that packing it would read
        self.comparisons = 0  # how often this run has compared DDP's replicas
        self.unequal = Unequal.NOTHING  # what those comparisons found to differ
        self.layout_changes = 0  # how often layout() has found changed tensors or modules
        self._layout: StateLayout | None = None
        # FSDP version 1 moves its parameters within a step.
        self._sample_suffices = not fsdp1_units(self.models.values())
        self._storages = storages_of(())  # the layout's
        self._holdings: dict[int, Holding] = {}
        self._names: dict[int, str] = {}
        self._modules = {name: Modules(model) for name, model in self.models.items()}
        # The number of parameter groups that the script gave each optimizer in its set-up.
        self._groups = {name: len(o.param_groups) for name, o in self._with_inner().items()}
        self._parameters: list[torch.Tensor] = []  # once each; in an order that all ranks share
        self._descriptions = b""  # of the models, for exports; encoded
        self.inner_tensors = InnerTensors()
        self._take_parameters()
        self._initial_shapes = encode_tree({n: m.initial_shapes for n, m in self._modules.items()})
        self.hyperparameters = Hyperparameters(self._with_inner(), self.objects)
        self.trainable = Trainable(self.named_parameters)
        self.gradients = PendingGradients(self.models.values())

    @property
    def device(self) -> torch.device:
        """The device of the first parameter that is not on the CPU, or else the CPU."""
        return next((p.device for p in self._parameters if not p.is_cpu), torch.device("cpu"))

    @property
    def data_place(self) -> tuple[int, int]:
        """The data-parallel rank and world size, which decide what data this rank reads.

        Here they are the plain rank and world size; a framework's subclass may return others.
        """
        return self.rank, self.world_size

    @cached_property
    def batch_group(self) -> BatchGroup:
        """The group of ranks that work on the same batches as this rank."""
        return batch_group_of(self.models.values(), self.rank, self.world_size)

    def wrappers(self) -> list[Any]:
        """Return [].  A subclass returns its framework's objects that need no saving of their own.

        Such an object, for example an optimizer's wrapper, is restored through the registered
        objects.  Listing it here keeps ftrain from warning that its state is not saved.
        """
        return []

    def hookable(self) -> list[torch.optim.Optimizer]:
        """Return the optimizers on which ftrain should register its step hooks.

        A wrapper that did not call ``Optimizer.__init__`` runs no hooks, so its inner optimizers
        are returned in its place.  Raises :class:`SessionError` if none of them runs hooks either.
        """
        found = []
        for name, optimizer in self.optimizers.items():
            inner = filter(_has_hooks, inner_optimizers(name, optimizer).values())
            usable = [optimizer] if _has_hooks(optimizer) else list(inner)
            if not usable:
                raise SessionError(
                    f"{name} runs no step hooks: call super().__init__(params, defaults) in "
                    f"{type(optimizer).__name__}"
                )
            found += usable
        return found

    def saves(self, optimizer: torch.optim.Optimizer) -> bool:
        """Whether snapshots include the state of ``optimizer``.

        They do if it is registered, is inside a registered optimizer, or shares its state with one.
        """
        for name, one in self.objects.items():  # torchtitan's EMA is an Optimizer
            is_optimizer = isinstance(one, torch.optim.Optimizer)
            if is_optimizer and optimizer in (one, *inner_optimizers(name, one).values()):
                return True
        return any(kept_by(optimizer) is kept_by(one) for one in self._with_inner().values())

    def optimizer_parameters(self) -> list[torch.Tensor]:
        """The parameters that the registered optimizers train."""
        trained = self._trained()
        return [parameter for parameter in self._parameters if id(parameter) in trained]

    def add_trained(self, parameters: set[int]) -> None:
        """Record that an unregistered optimizer trains the parameters with these ``id()`` values.

        ftrain has step hooks on that optimizer too.  So the parameters are now marked as changing
        only in an optimizer step, and a snapshot can copy them during forward and backward.
        """
        if not parameters <= self._also_trained:
            self._also_trained, self._layout = self._also_trained | parameters, None

    def topology(self, saved_names: Mapping[str, str] | None = None) -> str:
        """Return a hash of the parameters' names, global shapes and dtypes, as 32 hex characters.

        The hash identifies the model, whatever the number of ranks and the sharding.
        ``saved_names`` maps a parameter's current name to its name in a saved run.  Such a
        parameter is hashed under the saved name.
        """
        digest = hashlib.blake2b(digest_size=16)
        for parameter in self._parameters:
            name = self._names[id(parameter)]
            name = saved_names.get(name, name) if saved_names else name
            digest.update(f"{name} {self._shape(parameter)} {parameter.dtype}\n".encode())
        return digest.hexdigest()

    def named_parameters(self) -> dict[str, torch.Tensor]:
        """All parameters, by their names in a snapshot."""
        return {self._names[id(parameter)]: parameter for parameter in self._parameters}

    def aliases(self) -> dict[str, torch.Tensor]:
        """Return the models' parameters by name, with a tied parameter under each of its names."""
        return {
            f"{name}/{plain_name(inner)}": parameter
            for name, model in self.models.items()
            for inner, parameter in model.named_parameters(remove_duplicate=False)
        }

    def parameter_owners(self) -> set[str]:
        """The ``Placement.owner`` values of the parameters: the ranks that hold each together."""
        return {self._holdings[id(parameter)].place.owner for parameter in self._parameters}

    def local_parameters(self) -> Iterator[tuple[torch.Tensor, StateTensor]]:
        """Yield each parameter together with a ``StateTensor`` for this rank's shard of it.

        A parameter that wraps several tensors, such as a quantized one, is yielded once for each.
        """
        in_groups = self._trained() | self._also_trained
        for parameter in filterfalse(self._is_derived, self._parameters):
            changes = Changes.ANYTIME if parameter.requires_grad else Changes.NEVER
            if id(parameter) in in_groups:
                changes = Changes.IN_STEP
            name, holding = self._names[id(parameter)], self._holdings[id(parameter)]
            if is_wrapper(parameter):
                parts = self._parts(parameter)
                for part in state_tensors(name, parameter, holding, changes, parts):
                    yield parameter, part
            else:
                local = self._local(parameter)
                yield parameter, StateTensor(name, local, holding.key, holding.place, changes)

    def attach(self, prefix: str, tensors: Sequence[StateTensor], signature: str) -> None:
        """Add ``tensors`` of an ftrain feature, such as DiLoCo's outer state, to every snapshot.

        Their names must begin with ``prefix/``.  ``signature`` describes the feature's settings,
        and the tensors are restored only from a snapshot that was saved with the same signature.
        """
        self._attached[prefix], self._layout = (tensors, signature), None

    def restored(self, prefix: str) -> bool:
        """Whether the last load restored the tensors of an ftrain feature, such as DiLoCo.

        The feature has added them with :meth:`attach`, under names that begin with ``prefix/``.
        False means that the snapshot lacked them or had other settings.  True before any load.
        """
        return f"{prefix}/" not in self._unsaved

    def end_set_up(self) -> str:
        """Mark the end of the script's set-up, and apply the restored ``requires_grad`` flags.

        A parameter that the saved run froze or unfroze during training is frozen or unfrozen again.
        Returns a message about this for the user, or "" if this call has changed no flag.
        """
        if not (applied := self.trainable.end_set_up()):
            return ""
        self._layout = None
        name, value = next(iter(applied.items()))
        more = f", and the flags of {len(applied) - 1} more parameters" if len(applied) > 1 else ""
        return f"restored what training had changed: requires_grad={value} of {name}{more}"

    # ---- capture

    def layout(self) -> StateLayout:
        """Return the current layout, and rebuild it first if a tensor was added, replaced or moved.

        Without a rebuild, the result is the same object as last time.  :attr:`layout_changes` is
        incremented after a rebuild, and also if a model's submodules or buffers were exchanged.
        """
        before, seemed_current = self._layout, self.layout_seems_current()
        exchanged = [name for name, modules in self._modules.items() if modules.changed()]
        if exchanged:
            self._take_parameters()
            self._descriptions = encode_tree(
                {n: describe(m, pretrained=self.rank == 0) for n, m in self.models.items()}
            )
        if self._wrappers:
            self._find_inner()
        layout, allocated = self._layout, all(map(call, self._storages))
        if layout is None or not allocated or not layout.places.unmoved(self._watched()):
            # Some optimizers replace their state tensors with new ones.
            layout = self._lay_out()
            # During a load the references stay strong: a weight whose initialization was skipped
            # allows no new view.
            if self._saved_per_rank is None:
                layout = replace(layout, tensors=tuple(weakened(layout.tensors)))
            self._layout, self._storages = layout, storages_of(layout.tensors)
        if exchanged or layout is not before:
            self.layout_changes += 1
            # The old witnesses would keep replaced tensors allocated.
            self._witnesses = (), ()
            if seemed_current:
                self._sample_suffices = False
        return layout

    def layout_seems_current(self) -> bool:
        """Guess cheaply, from a few of the tensors, whether the cached layout is still up to date.

        It is False if no layout is cached.  It is always False under FSDP version 1, and after
        :meth:`layout` has once found a change that this guess had missed.
        """
        if self._layout is None or not self._sample_suffices:
            return False
        allocated = all(map(call, self._storages[:1] + self._storages[-1:]))
        return allocated and self._layout.places.seem_unmoved(self._watched())

    def expected(self) -> tuple[StateTensor, ...]:
        """Return the tensors that a snapshot will have after the first optimizer step.

        Optimizer state that does not exist yet is represented by meta tensors.
        """
        layout = self.layout()
        ahead: list[StateTensor] = []
        for name, optimizer in self._optimizers.items():
            for parameter, key, value in moments_ahead(optimizer):
                inner = self._names[id(parameter)]
                held = self._moment_holding(parameter, value, name in layout.per_rank)
                ahead.append(StateTensor(f"{name}/{inner}/{key}", value, held.key, held.place))
        return (*layout.tensors, *self._extraction.tensors, *ahead)

    def describe(
        self, keeps_tensors: Callable[[Any], bool] = lambda value: False, *, quick: bool = False
    ) -> tuple[tuple[StateTensor, ...], dict[str, Any]]:
        """Return all live tensors that a snapshot must copy, and the small tree.

        If no tensor was added, replaced or moved, the tuple is the same object as last time.

        Args:
            keeps_tensors: is called with a registered object.  If it returns True, the object's
                plain tensors stay inside the small tree, however large they are.
            quick: use the cached layout without checking it.  Before saving the result, call
                :meth:`layout`, and check that :attr:`layout_changes` has stayed the same.
        """
        layout = self._layout if quick and self._layout is not None else self.layout()
        self._keeps_tensors = keeps_tensors
        self._quick = quick
        try:
            small = self.small(layout)
        finally:
            self._quick = False
        self._extraction.release(everything=False)
        if not (nested := self._extraction.tensors):
            self._described = layout.tensors
        elif not same(tensors := (*layout.tensors, *nested), self._described):
            _refuse_twins(tensors)
            self._described = tensors
        return self._described, small

    def write_witnesses(self) -> tuple[StateTensor, ...]:
        """Return the tensors that a caller should watch to notice writes after :meth:`describe`.

        The result has all the described tensors, except for most of the optimizer state.  To save
        time, only the first and last few state tensors are included.  They are enough, because a
        script writes to optimizer state as a whole, or together with its parameter.
        """
        if self._witnesses[0] is not self._described:
            names = self.named_parameters()
            state: list[StateTensor] = []
            others: list[StateTensor] = []
            for one in self._described:
                is_state = one.changes is Changes.IN_STEP and one.name not in names
                (state if is_state else others).append(one)
            sample = state[:_STATE_WITNESSES] + state[_STATE_WITNESSES:][-_STATE_WITNESSES:]
            self._witnesses = self._described, (*others, *sample)
        return self._witnesses[1]

    def release(self) -> None:
        """As a step begins, drop the references to the nested tensors of :meth:`describe`.

        That frees those which ``state_dict()`` made as copies.  From this call on, snapshots also
        save the ``requires_grad`` flags, even if the restored checkpoint had none.
        """
        if self._unreleased:
            self._unreleased = False
            self._extraction.release(everything=True)
        self.trainable.step_began()
        self.source = None

    def small(self, layout: StateLayout) -> dict[str, Any]:
        """Build and return the small tree: buffers, hyperparameters, state dicts and so on.

        The tree has plain values and small tensors.  Nested tensors are replaced by references, and
        :meth:`nested_tensors` returns them until the next call.  ``layout`` is the current layout.
        """
        nested = self._extraction = Extraction(
            self.rank, self.world_size, self._names, self._extraction
        )
        self._unreleased = True

        def taken(kind: str, values: Mapping[str, Any]) -> dict[str, Any]:
            return {
                name: nested.take([Root(f"{kind}:{name}", value)], self._inline_bytes(name))[0]
                for name, value in values.items()
            }

        read_flags = self.trainable.deferred_state if self._quick else self.trainable.state
        numbers = self._nested_numbers(layout) if layout.numbers else {}
        inner = self._further_inner_tensors() if self.inner_tensors.parameters else {}
        with steps_prevented(self._optimizers.values()):
            extra = {
                name: modules.extra_state(SMALL_BYTES_MAX // 2 // len(self._modules))
                for name, modules in self._modules.items()
            }
            self.defers_reading = Deferred in map(type, values_in(extra.values()))
            overridden = self._overridden(layout)
            objects = {name: _state_of(value) for name, value in self.objects.items()}
        small = {
            "layout": layout.skeleton,
            "attached": {prefix: signature for prefix, (_, signature) in self._attached.items()},
            "buffers": {name: self._buffers(name) for name in self._modules},
            "inner": inner,
            "shardings": self.inner_tensors.shardings,
            "extra": taken("extra", extra),
            "initial_shapes": self._initial_shapes,
            "replicas": [self.comparisons, self.unequal.value],
            "descriptions": self._descriptions,
            "groups": groups_of(self._optimizers),
            "hyperparameters": self.hyperparameters.in_effect,
            "trainable": read_flags(self._parameters),
            "state_dict": taken("state_dict", overridden),
            "numbers": numbers,
            "objects": taken("object", objects),
        }
        if self.hyperparameters.nested:
            small[NESTED_KEY] = self.hyperparameters.nested_state()
        gradients = self.gradients
        may_have = gradients.is_unsettled or gradients.carrying or gradients.has_several
        if may_have and (pending := gradients.state(self._names, nested, self._inline_bytes(""))):
            small[GRADIENTS] = pending
        return small

    def keep_nested(self) -> Callable[[], dict[str, torch.Tensor]]:
        """Copy the nested tensors to the CPU, and return a function that puts their values back.

        That function returns the live tensors by name, for :meth:`reload_small`.  Only the newest
        small tree's tensors are copied, without those that change only in an optimizer step.
        """
        return self._extraction.keep()

    def nested_tensors(self) -> dict[str, torch.Tensor]:
        """The live tensors that the newest small tree refers to, by name."""
        return self._extraction.held

    def nested_parts(self) -> list[StateTensor]:
        """The plain tensors of which :meth:`nested_tensors` consist, as a snapshot has them."""
        return self._extraction.tensors

    def prevent_updates(self, patches: Patches, on_update: Callable[[], None]) -> None:
        """Do nothing.  A subclass keeps its framework from updating the model in a skipped step.

        DeepSpeed's subclass adds to ``patches`` a replacement for each engine's ``step()``, which
        calls ``on_update`` and updates nothing.  Closing ``patches`` undoes that.
        """

    def compared_shares(self) -> list[str] | None:
        """Return None, so that the check for diverged replicas compares only DDP's ranks.

        A subclass whose framework replicates tensors itself returns a list of shares.  The ranks of
        each share then compare their copies, and all ranks of the job must take part in the check.
        """
        return None

    def shared_with(self, ranks: str) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
        """Return the tensors that the ranks of the share ``ranks`` all hold, as two lists.

        The first list has the parameters, without frozen ones.  The second has the optimizer state.
        A snapshot stores these tensors only once, so the check for diverged replicas compares them.
        """
        layout, parameters = self.layout(), self.named_parameters()
        state = layout.live.keys() - parameters
        shared = [t for t in layout.tensors if t.share == ranks and t.changes is not Changes.NEVER]
        return (
            [one.tensor for one in shared if one.name in parameters],
            [one.tensor for one in shared if one.name in state],
        )

    def set_unequal(self, unequal: Unequal) -> None:
        """Record what differs between DDP's replicas, so that each rank saves its own copy of it.

        ``unequal`` is what differs: nothing, the optimizer state, or the parameters as well.
        """
        if unequal is not self.unequal:
            self.unequal, self._layout = unequal, None
            found = self._find_holdings()
            self._holdings = {key: found.get(key, held) for key, held in self._holdings.items()}

    def replication_notice(self) -> str:
        """Return a hint that an optimizer's state could be saved once instead of by every rank.

        The hint names the first optimizer that is saved by every rank although its parameters are
        replicated.  Wrapper optimizers are ignored, as are those that declare whether their state
        is replicated.  Returns "" if no optimizer qualifies, or if replicas were found to differ.
        """
        own = key_of([self.rank])
        for name in () if self.unequal else sorted(self.layout().per_rank):
            optimizer = self._optimizers[name]
            shared = any(self._holdings[one].key != own for one in _owned([optimizer]))
            declared = hasattr(optimizer, DECLARATION)
            if shared and not declared and not inner_optimizers(name, optimizer):
                return (
                    f"{name} ({type(optimizer).__name__}) may keep different state on each rank, "
                    "so every rank saves its own; if it is the same on all replicas, set "
                    f"{DECLARATION} = True on the optimizer to store it once"
                )
        return ""

    def resize_obstacle(self) -> str:
        """Return why this state can never be loaded on another number of ranks, or "" if it may."""
        if is_flattened(self.models.values()):
            return "the model uses FSDP version 1"
        for name, optimizer in self._optimizers.items():
            if is_zero(optimizer):
                return f"{name} is a {type(optimizer).__name__}"
            if is_fused_adam(optimizer) and scaled_sharding(optimizer):
                return f"{name} has fp16 state with a scale for each shard"
        return ""

    def import_obstacle(self, model: str) -> str:
        """Return why the model named ``model`` can't take imported weights, or "" if it can.

        The result is a phrase that completes "imported weights can't be loaded ...".
        """
        return "under FSDP version 1" if is_flattened([self.models[model]]) else ""

    def _inline_bytes(self, name: str) -> float:
        if name in self.objects and self._keeps_tensors(self.objects[name]):
            return inf
        # A DiLoCo group that joins gets the small tree, and of all tensors only the weights.
        return SMALL_BYTES_MAX // 2 if self._attached else INLINE_BYTES_MAX

    def _buffers(self, model: str) -> dict[str, Any]:
        """Return a model's buffers.  A sharded one is a nested tensor, which has a place."""
        modules = self._modules[model]
        buffers: dict[str, Any] = modules.buffers()
        # A DiLoCo group that joins gets the small tree, and no nested tensors.
        if modules.has_sharded_buffers and not self._attached:
            for path, buffer in modules.sharded_buffers().items():
                (buffers[path],) = self._extraction.take([Root(f"{model}/{path}", buffer)])
        return buffers

    def _further_inner_tensors(self) -> dict[str, Any]:
        """Return what training has added to the parameters of tensor subclasses."""
        state = self.inner_tensors.state(quick=self._quick)
        roots = [Root(f"inner:{name}", entry) for name, entry in state.items()]
        return dict(zip(state, self._extraction.take(roots, self._inline_bytes("")), strict=True))

    def _overridden(self, layout: StateLayout) -> dict[str, Any]:
        """Return the entries that custom ``state_dict`` methods add, by model or optimizer name."""
        found = {name: entries for name, m in self._modules.items() if (entries := m.entries())}
        for name in layout.overriding:
            found[name] = optimizer_entries(self._optimizers[name], layout.live)
        return found

    def _numbers(self, live: Mapping[str, torch.Tensor]) -> list[tuple[str, Any, str, Any]]:
        """Return the optimizer state that the layout does not list, such as plain numbers.

        ``live`` has the layout's tensors by name.  Each item of the result is a tuple of the
        optimizer's name, the parameter, the state's key and its value.
        """
        captured = set(map(id, live.values()))
        return [
            (name, parameter, str(key), value)
            for name, optimizer in self._optimizers.items()
            for parameter, values in kept_by(optimizer).items()
            for key, value in values.items()
            if id(value) not in captured
        ]

    def _nested_numbers(self, layout: StateLayout) -> dict[str, dict[str, Any]]:
        found: dict[str, dict[str, Any]] = {}
        numbers = self._numbers(layout.live)
        for name, optimizer in self._optimizers.items():
            places, roots = [], []
            for _, parameter, key, value in (one for one in numbers if one[0] == name):
                path, holding = (
                    f"{name}/{self._names[id(parameter)]}",
                    self._holdings[id(parameter)],
                )
                if is_zero(optimizer):
                    holding = Holding(key_of([self.rank]), holding.place)
                per_rank = name in layout.per_rank or is_dtensor(parameter)
                places.append((path, key))
                roots.append(Root(f"{path}/{key}", value, holding, per_rank))
            for (path, key), value in zip(places, self._extraction.take(roots), strict=True):
                found.setdefault(path, {})[key] = value
        return found

    def _moment_holding(
        self, parameter: torch.Tensor, value: torch.Tensor, per_rank: bool, own: str = ""
    ) -> Holding:
        if not per_rank:
            mine = self._holdings[id(parameter)]
            return moment_holding(parameter, mine, value, self.world_size, own)
        like = is_dtensor(parameter) and local_part(value).shape == local_part(parameter).shape
        return own_holding(parameter if like else value, self.rank, self.world_size)

    def _per_rank(self) -> frozenset[str]:
        if self._saved_per_rank is not None:
            return self._saved_per_rank
        if self.world_size == 1:
            return frozenset()
        others = self._trained().difference(_owned(self._optimizers.values()))
        models = self.models.values()
        return frozenset(per_rank_optimizers(models, self._optimizers, others, self.unequal))

    def _lay_out(self) -> StateLayout:
        owned = _owned(self._optimizers.values())
        if not self._names.keys() >= set(owned):  # optimizer.add_param_group
            self._take_parameters()
        live = _LiveTensors(self.named_parameters())
        tensors = [tensor for _, tensor in self.local_parameters()]
        skeleton: dict[str, Any] = {}
        per_rank = self._per_rank()
        for name, optimizer in self._optimizers.items():
            own = key_of([self.rank]) if is_zero(optimizer) else ""
            kept, groups = kept_by(optimizer), []
            self._require_names(name, kept)
            state: dict[str, Any] = {}
            for group in optimizer.param_groups:
                groups.append([self._names[id(parameter)] for parameter in group["params"]])
                for parameter in group["params"]:
                    values = kept.get(parameter, {})
                    inner = self._names[id(parameter)]
                    places = state.setdefault(inner, {})
                    for key, value in values.items():
                        if _is_direct(value, parameter):
                            places[str(key)] = _placeholder(value, parameter)
                            held = self._moment_holding(parameter, value, name in per_rank, own)
                            path = f"{name}/{inner}/{key}"
                            live.moments[path] = optimizer, parameter, key
                            local = shard_of(value).detach()
                            tensors.append(StateTensor(path, local, held.key, held.place))
            skeleton[name] = {"groups": groups, "state": state}
            if own:
                skeleton[name]["own"] = self._own_names(optimizer)
            if name in per_rank:
                skeleton[name]["per_rank"] = self.world_size
        for attached, _ in self._attached.values():
            tensors += attached
        for tensor in tensors:
            require_readable(tensor.name, tensor.tensor)
        _refuse_twins(tensors)
        self._forget({*map(id, self._parameters), *owned})
        return StateLayout(
            tuple(tensors),
            encode_tree(skeleton),
            bool(self._numbers(live)),
            Places(self._watched(), list(self._optimizers.values()), self._parts),
            live,
            tuple(name for name, o in self._optimizers.items() if optimizer_overrides(o)),
            per_rank,
        )

    # ---- restore

    def counterpart(
        self, small: dict[str, Any], read: Callable[[int], dict[str, Any]], ranks: int
    ) -> dict[str, Any]:
        """Return ``small`` unchanged.  A subclass may return another rank's saved state to load.

        Megatron's does so after a resize, to get the saved rank with the same part of the model.
        ``small`` is the non-tensor state that was read for this rank, ``read(rank)`` reads that of
        any saved rank, and ``ranks`` is the saved run's number of ranks.
        """
        return small

    def load_small(self, small: Mapping[str, Any], *, from_peer: bool = False) -> None:
        """Load the small tree, and create the optimizers' state tensors without filling them.

        The caller then fills the tensors of :meth:`unfilled`, and calls :meth:`finish_load`.
        ``from_peer`` says that the tree comes from another replica group.  That group's
        hyperparameters are then used, even with ``override_hyperparameters``.

        Raises :class:`StateError` if the saved state does not fit the registered objects.
        """
        self.source = None
        skeleton = decode_tree(small["layout"])
        self.comparisons, unequal = small.get("replicas", (0, 0))
        self.set_unequal(Unequal(unequal))
        self._find_inner()
        unsaved = self._optimizers.keys() - self.optimizers.keys() - skeleton.keys()
        saved = small.get("attached", {})
        unsaved |= {name for name, (_, own) in self._attached.items() if saved.get(name) != own}
        self._unsaved = tuple(f"{name}/" for name in unsaved)
        optimizers = {name: o for name, o in self._optimizers.items() if name not in unsaved}
        for kind, mine, theirs in (
            ("model", self.models, small["buffers"]),
            ("optimizer", optimizers, skeleton),
        ):
            if set(theirs) != set(mine):
                raise StateError(
                    f"the saved run has the {kind}s {sorted(theirs)}, this script registers "
                    f"{sorted(mine)}; use another run directory, or register the same objects"
                )
        override = self.overrides and not from_peer
        by_key = self.owner.is_trainer  # under --attach, the program has no argument to pass
        self.hyperparameters.reconcile(small, override=override, device=self.device, by_key=by_key)
        self.trainable.load(small.get("trainable"))
        nested = self.insertion()
        self._load_modules(small, nested)
        for name, optimizer in optimizers.items():
            before = dict(kept_by(optimizer))
            self._load_optimizer(name, optimizer, skeleton[name], small["groups"][name])
            self._load_numbers(name, small["numbers"], before, nested)
        self.gradients.load(small.get(GRADIENTS, {}), self.named_parameters(), nested)
        # Version 0.1.0 did not find the scaler behind every framework's optimizer.
        if missing := set(self.objects) - set(small["objects"]) - {"scaler"}:
            raise StateError(f"the saved run has no state for {sorted(missing)}")
        self._waiting = {}
        with steps_prevented(self._optimizers.values()):
            for name, value in self.objects.items():
                if name not in small["objects"]:
                    continue
                saved = small["objects"][name]
                loaded = nested.insert(saved, _state_of(value)) if is_changed(saved) else saved
                if any(references_in(saved)):
                    self._waiting[name] = loaded
                else:
                    value.load_state_dict(loaded)
        self._layout, self._entries = None, nested.insert(small.get("state_dict", {}))
        self._inserted = nested.tensors
        self._saved_per_rank = frozenset(
            name for name in optimizers if skeleton[name].get("per_rank") == self.world_size
        )

    def unfilled(self) -> list[StateTensor]:
        """Return the tensors that the caller must fill with saved values after :meth:`load_small`.

        These are the parameters, the optimizer state, the nested tensors, and the extra tensors of
        ftrain's features (:meth:`attach`).  The result leaves out any inner optimizer or feature
        for which the snapshot has no matching state.
        """
        tensors = (*self.layout().tensors, *self._inserted)
        return [one for one in tensors if not one.name.startswith(self._unsaved)]

    def finish_load(self) -> None:
        """Complete a load, once the caller has filled the tensors.

        This makes the ``load_state_dict`` calls that were put off because they need those tensors'
        values.  A second call does not repeat them.
        """
        entries, self._entries = self._entries, {}
        waiting, self._waiting, self._inserted = self._waiting, {}, []
        if self._saved_per_rank is not None:
            saved_per_rank, self._saved_per_rank = self._saved_per_rank, None
            if saved_per_rank != self._per_rank() or self.device.type != "cpu":
                # The layout that was made for loading keeps GPU memory allocated.
                self._layout = None
        for modules in self._modules.values():
            modules.finish_load()
        with steps_prevented(self._optimizers.values()):
            for name, saved in entries.items():
                layout = self.layout()
                if name in self._modules:
                    self._modules[name].load_entries(saved)
                elif name in layout.overriding:
                    load_optimizer(self._optimizers[name], saved, _ByAnyName(layout.live))
            for name, saved in waiting.items():
                self.objects[name].load_state_dict(saved)
        self.hyperparameters.keep_edits()

    def insertion(self, ready: Mapping[str, torch.Tensor] | None = None) -> Insertion:
        """Return an object that puts nested tensors back; those in ``ready`` need no filling."""
        return Insertion(self.rank, self.world_size, self.device, self.named_parameters(), ready)

    def fill_parameters(
        self, tensors: Sequence[StateTensor], fill: Callable[[Sequence[StateTensor]], None]
    ) -> None:
        """Call ``fill(tensors)``, which copies imported weights into these parameters and buffers.

        Imported weights are unsharded, so a framework that stores parameters in its own way
        overrides this.
        """
        fill(tensors)

    def all_ranks_loaded(self) -> None:
        """Do nothing.  A subclass finishes its restore here, for example by gathering parameters.

        Every rank calls it once all have restored the same step, so it may run collectives.
        """

    def reload_small(
        self, small: Mapping[str, Any], nested: Mapping[str, torch.Tensor] | None = None
    ) -> None:
        """Reset buffers, hyperparameters, pending gradients and registered objects to ``small``.

        It is used, for example, to undo the effects of a skipped step.  Unlike :meth:`load_small`,
        it does not recreate the optimizers' state tensors, and it calls :meth:`finish_load` itself.

        ``nested`` has the tensors that the tree refers to, by name.  An object stays as it is if
        ``small`` has no state for it, or if its state refers to tensors and ``nested`` is None.
        """
        insertion = self.insertion(nested)

        def complete(saved: Any) -> bool:
            return nested is not None or not any(references_in(saved))

        self._load_modules(small, insertion, complete)
        if GRADIENTS in small and complete(small[GRADIENTS]):
            self.gradients.load(small[GRADIENTS], self.named_parameters(), insertion)
        if small.get("trainable") is not None:
            self.trainable.load(small["trainable"])
        for name, optimizer in self._optimizers.items():
            for group, values in zip(optimizer.param_groups, small["groups"][name], strict=False):
                group.update(values)
        with steps_prevented(self._optimizers.values()):
            for name, value in self.objects.items():
                if name in small["objects"] and complete(saved := small["objects"][name]):
                    live = _state_of(value) if is_changed(saved) else None
                    value.load_state_dict(insertion.insert(saved, live))
        self._entries = insertion.insert(small["state_dict"])
        self.finish_load()

    def reset_optimizers(
        self, small: Mapping[str, Any], nested: Mapping[str, torch.Tensor]
    ) -> None:
        """Give the optimizers' state the entries that it had in this process's tree ``small``.

        Tensors that the script has removed since come back as zeros, for the caller to fill.
        ``nested`` is as for :meth:`reload_small`.
        """
        layout, insertion = self.layout(), self.insertion(nested)
        if layout.skeleton == small["layout"] and not (layout.numbers or small["numbers"]):
            return
        for name, saved in decode_tree(small["layout"]).items():
            optimizer = self._optimizers[name]
            kept = kept_by(optimizer)
            before = {parameter: dict(values) for parameter, values in kept.items()}
            for parameter in [p for group in optimizer.param_groups for p in group["params"]]:
                places = saved["state"].get(self._names[id(parameter)])
                if places is None or not (places or kept.get(parameter)):
                    continue
                values = kept.setdefault(parameter, {})
                found = {str(key): (key, value) for key, value in values.items()}
                values.clear()
                for text, place in places.items():
                    key, value = found.get(text, (text, None))
                    fits = _is_direct(value, parameter) and _placeholder(value, parameter) == place
                    values[key] = value if fits else _materialise(place, parameter).zero_()
            self._load_numbers(name, small["numbers"], before, insertion)

    # ---- how parameters are stored; a framework's may be stored another way

    def _path(self, model: str, inner: str, parameter: torch.Tensor) -> str:
        return f"{model}/{plain_name(inner)}"

    def _is_derived(self, parameter: torch.Tensor) -> bool:
        """Whether a parameter is left out of snapshots, because a restore computes it."""
        return False

    def _find_holdings(self) -> dict[int, Holding]:
        differs = self.unequal is Unequal.PARAMETERS
        return holdings(self.models.values(), self.rank, self.world_size, ddp_differs=differs)

    def _shape(self, parameter: torch.Tensor) -> tuple[int, ...]:
        return tuple(parameter.shape)

    def _local(self, parameter: torch.Tensor) -> torch.Tensor:
        return local_part(parameter)

    def _parts(self, parameter: torch.Tensor) -> Iterator[tuple[str, torch.Tensor]]:
        name = self._names.get(id(parameter))
        if name is None:  # a framework's buffer of several parameters
            return parts_of("a parameter", parameter)
        return self.inner_tensors.parts(name, parameter)

    def _trained(self) -> set[int]:
        """Return the ids of the parameters that change only in a registered optimizer's step."""
        return set(_owned(self._optimizers.values()))

    def _watched(self) -> Sequence[torch.Tensor]:
        """Return the parameters, which :meth:`layout` checks for having moved in memory.

        A subclass returns the tensors in which its framework stores them.  The optimizers' state is
        checked separately.
        """
        return self._parameters

    # ---- details

    def _load_modules(
        self,
        small: Mapping[str, Any],
        nested: Insertion,
        complete: Callable[[Any], bool] = lambda saved: True,
    ) -> None:
        shapes = decode_tree(small["initial_shapes"]) if "initial_shapes" in small else {}
        for name, modules in self._modules.items():
            saved = small.get("extra", {}).get(name, {})
            extra = nested.insert(saved) if complete(saved) else modules.extra_state()
            unfilled = any(references_in(saved))
            buffers = small["buffers"][name]
            if dict in map(type, buffers.values()) and complete(buffers):
                modules.place_sharded(buffers, nested.insert)
            modules.load(
                name,
                buffers,
                extra,
                shapes.get(name),
                unfilled=unfilled,
                same_model=self.restores_same_model,
            )
        # Releases up to 0.6.0 have no such entry: see ``step/restore/released_layouts.py``.
        if "inner" in small and complete(small["inner"]):
            left_out = self.inner_tensors.load(small["inner"], small["shardings"], nested.insert)
            if left_out and self.rank == 0:
                more = f", nor are {len(left_out) - 1} more" if len(left_out) > 1 else ""
                show_once(
                    f"the sharding has changed, so the inner tensor {left_out[0]} is not "
                    f"restored{more}: training had added it to one shard"
                )

    def _with_inner(self) -> dict[str, torch.optim.Optimizer]:
        """Return the registered optimizers and their inner optimizers, by name.

        An inner optimizer is left out if it shares its state with one that is already listed.
        """
        found = dict(self.optimizers)
        for name, optimizer in self.optimizers.items():
            for path, inner in inner_optimizers(name, optimizer).items():
                if all(kept_by(inner) is not kept_by(known) for known in found.values()):
                    found[path] = inner
        return found

    def _find_inner(self) -> None:
        if (found := self._with_inner()) != self._optimizers:
            self._optimizers, self._layout = found, None
            self._take_parameters()

    def _take_parameters(self) -> None:
        """Give each new parameter of the models and optimizers a snapshot name and a holding.

        The parameter is also added to ``_parameters``.  After the first call, a sharded model's
        parameter is added only if an optimizer holds it, because between forward and backward an
        FSDP2 module may show unsharded copies in place of its parameters.
        """
        missing = set(_owned(self._optimizers.values())) - self._names.keys()
        first = not self._names
        found = self._find_holdings()
        kept = self.named_parameters()
        for name, model in self.models.items():
            sharded = self._modules[name].sharded
            paths: set[str] = set()
            for inner, parameter in model.named_parameters():
                if first or not sharded or id(parameter) in missing:
                    path = self._path(name, inner, parameter)
                    if path in paths:
                        raise SessionError(
                            f"two parameters are called {path} once the names of wrappers are left "
                            "out: give one of their modules another name than `module`"
                        )
                    paths.add(path)
                    self._keep(kept, parameter, path, found.get(id(parameter)))
        for name, optimizer in self._optimizers.items():
            for group_index, group in enumerate(optimizer.param_groups):
                for index, parameter in enumerate(group["params"]):
                    self._keep(kept, parameter, f"{name}/{group_index}.{index}", None)
        self._parameters = list(kept.values())
        self.inner_tensors.follow({n: p for n, p in kept.items() if not self._is_derived(p)})

    def _forget(self, known: set[int]) -> None:
        """Drop the names and holdings of all parameters whose ``id()`` is not in ``known``.

        Python may give the id of a freed parameter to a new one, which must not inherit them.
        """
        self._also_trained &= known
        for gone in self._names.keys() - known:
            del self._names[gone], self._holdings[gone]

    def _keep(
        self,
        kept: dict[str, torch.Tensor],
        parameter: torch.Tensor,
        name: str,
        holding: Holding | None,
    ) -> None:
        if id(parameter) not in self._names:
            # One of the same name was there before and is not part of the model any more.
            kept.pop(name, None)
            self._names[id(parameter)] = name
            self._holdings[id(parameter)] = holding or Holding.of_plain(
                parameter, [self.rank], self.world_size
            )
            kept[name] = parameter

    def _load_optimizer(
        self,
        name: str,
        optimizer: torch.optim.Optimizer,
        skeleton: Mapping[str, Any],
        groups: list[dict[str, Any]],
    ) -> None:
        # Later steps, or a snapshot that could not be restored, may have added groups.
        initial = self._groups.setdefault(name, len(optimizer.param_groups))
        del optimizer.param_groups[max(initial, len(groups)) :]
        self._add_groups(optimizer, skeleton["groups"], groups)
        mine = [
            [self._names[id(parameter)] for parameter in group["params"]]
            for group in optimizer.param_groups
        ]
        if mine != skeleton["groups"]:
            self._refuse_new_parameters(name, skeleton["groups"])
            raise StateError(
                f"{name} holds other parameters here than in the saved run: "
                f"{_first_difference(mine, skeleton['groups'])}; use another run directory for "
                "another model"
            )
        if skeleton.get("own", self._own_names(optimizer)) != self._own_names(optimizer):
            raise RestoreLimitError(
                f"{name} is a {type(optimizer).__name__}, of which each rank keeps a part, and "
                "this rank's was another one in the saved run: launch with as many ranks as then"
            )
        for group, values in zip(optimizer.param_groups, groups, strict=True):
            if "step" not in values:  # fused optimizers add that count in their first step
                group.pop("step", None)
            group.update(values)
        kept = kept_by(optimizer)
        kept.clear()
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                places = skeleton["state"].get(self._names[id(parameter)])
                if places:
                    kept[parameter] = {
                        key: _materialise(place, parameter) for key, place in places.items()
                    }

    def _load_numbers(
        self, name: str, saved: Mapping[str, Any], before: Mapping[Any, Any], nested: Insertion
    ) -> None:
        """Load the state that the layout does not list, into the memory of the state ``before``."""
        optimizer = self._optimizers[name]
        for parameter in [p for group in optimizer.param_groups for p in group["params"]]:
            if numbers := saved.get(f"{name}/{self._names[id(parameter)]}"):
                numbers = _moved(numbers, parameter.device)
                values = nested.insert_state(numbers, before.get(parameter), parameter)
                kept_by(optimizer)[parameter].update(values)

    def _refuse_new_parameters(self, name: str, saved_groups: Sequence[Sequence[str]]) -> None:
        """Raise RestoreLimitError if training has created a parameter of the optimizer ``name``."""
        if not self.restores_same_model:
            return
        known = self.named_parameters()
        for parameter in chain.from_iterable(saved_groups):
            if parameter not in known:
                raise RestoreLimitError(
                    f"{name} has state for {parameter}, which the saved run created after its "
                    "Session, so a restore has no place for it: create it before the Session"
                )

    def _own_names(self, optimizer: torch.optim.Optimizer) -> list[str]:
        """Return the sorted names of the parameters whose state a ZeRO optimizer has on this rank.

        The result is [] for any other optimizer.
        """
        if not is_zero(optimizer):
            return []
        inner: Any = optimizer
        groups = inner.optim.param_groups
        return sorted(self._names[id(p)] for group in groups for p in group["params"])

    def _require_names(self, name: str, kept: Mapping[Any, Any]) -> None:
        """Raise SessionError if the optimizer ``name`` keeps state for anything but a parameter.

        ``kept`` is that optimizer's ``state``.  It must map known parameters to dicts.
        """
        for key, values in kept.items():
            if id(key) not in self._names or not isinstance(values, Mapping):
                raise SessionError(
                    f"{name} keeps state for {str(key)[:80]!r}, which is none of its parameters: "
                    "give it to Session apart, as an object with state_dict()/load_state_dict()"
                )

    def _add_groups(
        self,
        optimizer: torch.optim.Optimizer,
        names: Sequence[Sequence[str]],
        values: Sequence[Mapping[str, Any]],
    ) -> None:
        """Add the parameter groups that the saved run had added with ``add_param_group``.

        ``names`` and ``values`` have each saved group's parameter names and hyperparameters.  It
        stops at the first group with an unknown parameter, and the caller reports the mismatch.
        """
        known = {self._names[id(parameter)]: parameter for parameter in self._parameters}
        for number in range(len(optimizer.param_groups), len(names)):
            if not known.keys() >= set(names[number]):
                return
            params = [known[name] for name in names[number]]
            optimizer.add_param_group({**values[number], "params": params})


class _LiveTensors(Mapping[str, torch.Tensor]):
    """Maps snapshot names to the live parameters and optimizer state tensors.

    Optimizer state is looked up at each access and not held, so that the script can free it.
    """

    def __init__(self, parameters: dict[str, torch.Tensor]) -> None:
        self._parameters = parameters
        self.moments: dict[str, tuple[torch.optim.Optimizer, torch.Tensor, Any]] = {}

    def __getitem__(self, name: str) -> torch.Tensor:
        if name in self._parameters:
            return self._parameters[name]
        optimizer, parameter, key = self.moments[name]
        found: torch.Tensor = kept_by(optimizer)[parameter][key]
        return found

    def __iter__(self) -> Iterator[str]:
        return chain(self._parameters, self.moments)

    def __len__(self) -> int:
        return len(self._parameters) + len(self.moments)


class _ByAnyName(dict[str, torch.Tensor]):
    """A dict of tensors by name, which also finds a tensor under the name that old releases used.

    Those names still included wrapper modules, such as DDP's ``module``.
    """

    def __missing__(self, name: str) -> torch.Tensor:
        return dict(self)[current_name(name)]


def _stateful(objects: Mapping[str, Any]) -> dict[str, Any]:
    """Check the Session's extra ``objects``, and return them as one flat dict by name.

    A list, tuple or dict gets an entry for each member: ``ema=[a, b]`` gives ``ema0`` and ``ema1``.
    Raises :class:`SessionError` for an object without ``state_dict``/``load_state_dict``, for a
    duplicate name, and for an empty collection under any name but ``scheduler``.
    """
    found = {}
    for name, value in objects.items():
        several = isinstance(value, list | tuple | Mapping) and not isinstance(value, Stateful)
        for key, one in (named(value, name, object) if several else {name: value}).items():
            if not isinstance(one, Stateful):
                raise SessionError(
                    f"Session({name}=…) got a {type(one).__name__}, which has no "
                    "state_dict()/load_state_dict(); give it both, or keep plain values in "
                    "session.state"
                )
            if key in found:
                raise SessionError(f"two objects of the Session are called {key}: rename one")
            found[key] = one
        if several and not value and name != "scheduler":
            raise SessionError(
                f"Session({name}=…) is empty, and what is added later would not be saved: keep "
                "plain values in session.state"
            )
    return found


def _state_of(value: Any) -> Any:
    """Return ``value.state_dict()``, but avoid the two GPU synchronizations of a GradScaler.

    For a scaler on a GPU, the scale and the growth tracker stay tensors in the result.  Each is
    wrapped in an ``Item``, so that a restore gets it back as a plain number.
    """
    if getattr(type(value), "state_dict", None) is not torch.amp.GradScaler.state_dict:
        return value.state_dict()
    on_gpu = {key: vars(value).get(name) for key, name in _SCALER_TENSORS.items()}
    items = {key: Item(one) for key, one in on_gpu.items() if one is not None and one.is_cuda}
    if len(items) < len(on_gpu):
        return value.state_dict()
    unused: Any = object.__new__(type(value))  # as before its first step, when it has no tensors
    vars(unused).update(vars(value), **dict.fromkeys(_SCALER_TENSORS.values()))
    return unused.state_dict() | items


def _require_dense(name: str, model: torch.nn.Module) -> None:
    for inner, tensor in chain(model.named_parameters(), model.named_buffers()):
        if torch.nn.parameter.is_lazy(tensor):
            raise SessionError(
                f"{name}'s {inner} has no shape yet: run one forward pass through lazy modules "
                "before creating the Session"
            )
    for inner, parameter in model.named_parameters():
        if not _is_dense(parameter):
            raise SessionError(
                f"{name}'s parameter {inner} is sparse, which can't be saved: keep its values as a "
                "dense parameter and its indices as a buffer"
            )


def _has_hooks(optimizer: torch.optim.Optimizer) -> bool:
    # torch wraps the class's step() when it initialises an instance.
    hooked = any(
        getattr(vars(kind).get("step"), "hooked", False) for kind in type(optimizer).__mro__
    )
    return hooked and hasattr(optimizer, "_optimizer_step_pre_hooks")


def _is_dense(value: Any) -> bool:
    """Whether ``value`` is an ordinary dense tensor, and not a sparse tensor or another object.

    Sparse tensors change their size, so they are saved in the small tree instead.
    """
    return isinstance(value, torch.Tensor) and value.layout is torch.strided


def _is_direct(value: Any, parameter: torch.Tensor) -> bool:
    """Whether ``value``, an item of optimizer state for ``parameter``, is listed in the layout.

    A restore must be able to allocate it from its dtype, its shape and ``parameter``.  So it must
    be a plain dense tensor, or a DTensor that is sharded like ``parameter``.  Neither of the two
    may wrap other tensors, as a quantized tensor does.  Other values are saved by ``nested.py``.
    """
    if not _is_dense(value) or is_wrapper(value) or is_wrapper(parameter):
        return False
    if not is_dtensor(value):
        return True
    return is_dtensor(parameter) and all(
        getattr(value, name) == getattr(parameter, name)
        for name in ("shape", "placements", "device_mesh")
    )


def _refuse_twins(tensors: Iterable[StateTensor]) -> None:
    names: set[str] = set()
    for tensor in tensors:
        if tensor.name in names:
            raise SessionError(
                f"two tensors are called {tensor.name}: was a parameter replaced whose predecessor "
                "is still in an optimizer's groups? take that out of them"
            )
        names.add(tensor.name)


def _owned(optimizers: Iterable[torch.optim.Optimizer]) -> list[int]:
    """Return the ``id()`` of each parameter in the optimizers' groups."""
    return [id(p) for o in optimizers for group in o.param_groups for p in group["params"]]


def _moved(values: Any, device: torch.device) -> Any:
    """Return ``values`` with its tensors on ``device``, also those in dicts, lists and tuples.

    Scalar tensors, such as step counts, stay where they are.
    """
    if isinstance(values, torch.Tensor):
        return values.to(device) if values.dim() else values  # step counts stay on the CPU
    if type(values) in DICTS:
        return type(values)({key: _moved(value, device) for key, value in values.items()})
    if type(values) in (list, tuple):
        return type(values)([_moved(value, device) for value in values])
    return values


def _first_difference(mine: Sequence[Sequence[str]], saved: Sequence[Sequence[str]]) -> str:
    here = {inner: None for group in mine for inner in group}
    there = {inner: None for group in saved for inner in group}
    added = next((inner for inner in here if inner not in there), "")
    lacking = next((inner for inner in there if inner not in here), "")
    if added and lacking:
        return f"{added!r} is only here, {lacking!r} only there"
    if added or lacking:
        return f"{added!r} is not there" if added else f"{lacking!r} is not here"
    return "they are the same, in other groups or in another order"


def _placeholder(tensor: torch.Tensor, parameter: torch.Tensor) -> dict[str, Any]:
    shape = local_part(tensor).shape
    return {
        "dtype": str(tensor.dtype).removeprefix("torch."),
        "shape": list(shape),
        "like": shape == local_part(parameter).shape,  # laid out as the parameter, then and now
        "device": tensor.device.type,
        **({"local": True} if is_dtensor(parameter) and not is_dtensor(tensor) else {}),
    }


def _materialise(place: Mapping[str, Any], parameter: torch.Tensor) -> torch.Tensor:
    """Allocate an uninitialized optimizer state tensor for ``parameter``, for a restore to fill.

    ``place`` has the saved tensor's dtype, shape and device type.  If that tensor had the shape of
    its parameter, the new one gets the current shape and device of ``parameter``.
    """
    dtype = getattr(torch, place["dtype"])
    shape = tuple(place["shape"])
    if place["like"]:
        like = local_part(parameter) if place.get("local") else parameter
        return torch.empty_like(like, dtype=dtype, requires_grad=False)
    device = "cpu" if place["device"] == "cpu" else parameter.device
    return torch.empty(shape, dtype=dtype, device=device)


def named(value: Any, name: str, kind: type, *others: type) -> dict[str, Any]:
    """Turn the Session argument ``name``, which is one object or several, into a dict by name.

    One object gets the key ``name``, a sequence's items get ``name0``, ``name1`` and so on, and a
    mapping's get ``name.key``.  Raises :class:`SessionError` for an object that is an instance of
    neither ``kind`` nor one of ``others``.
    """
    if isinstance(value, Mapping):
        named = {f"{name}.{key}": entry for key, entry in value.items()}
    elif isinstance(value, Sequence):
        named = {f"{name}{index}": entry for index, entry in enumerate(value)}
    else:
        named = {name: value}
    for key, entry in named.items():
        if not isinstance(entry, (kind, *others)):
            raise SessionError(
                f"Session({name}=…) got a {type(entry).__name__} for {key!r}, "
                f"expected a torch {kind.__name__}"
            )
    return named
