"""The generators' states in a saved data position, and how to give some of them new seeds.

A position has the states of the data's own generators at the step boundary, its seed for workers,
and the states of all generators that the epoch's order was drawn from.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import xxhash

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.runtime.state.data.parts import DataParts, Encoded
from ftrain.runtime.state.random_state import mix, random_digests, reseeded

# The times of a state, as they appear in the keys of runtime/state/seeding/rules.py.
NOW = "now"
ORDER = "order"
SEED = "data.seed"  # the name of the position's seed among the generators
MISSING = 0  # in place of a digest: the saved position lacks this generator


def at_time(time: str, by_key: Mapping[str, Any]) -> dict[str, Any]:
    """The entries for the states of one time, by generator."""
    prefix = f"{time}:"
    return {key.removeprefix(prefix): one for key, one in by_key.items() if key.startswith(prefix)}


def digests_of(states: Encoded) -> dict[str, int]:
    """A digest of each generator in a result of :meth:`DataParts.random`."""
    own = {name: xxhash.xxh3_64_intdigest(one) for name, one in states.items() if "." in name}
    return own | random_digests(_global_state(states))


def saved_digests(state: Mapping[str, Any], live: Iterable[str] = ()) -> dict[str, int]:
    """The digests of a saved position's generators by key, and of the ``live`` ones that it lacks:
    Accelerate gives a sampler a generator only if there are several ranks."""
    missing = dict.fromkeys(live if "generators" in state else (), MISSING)
    now = missing | digests_of(state.get("generators", {})) | {SEED: mix(int(state["seed"]))}
    found = {f"{NOW}:{name}": one for name, one in now.items()}
    if order := _order(state):
        found |= {f"{ORDER}:{name}": one for name, one in (missing | digests_of(order)).items()}
    return found


def with_seeds(
    state: Mapping[str, Any], seeds: Mapping[str, int], parts: DataParts
) -> dict[str, Any]:
    """The entries of a saved position that hold generators, with the new ``seeds`` by key."""
    generators = state.get("generators", {})
    found = {
        "seed": seeds.get(f"{NOW}:{SEED}", state["seed"]),
        "generators": generators | _seeded(generators, NOW, seeds, parts),
    }
    changed = _seeded(_order(state), ORDER, seeds, parts)
    # Workers get the seed that the replay draws, if the generator that it comes from has a new one.
    own = parts.generators()
    found["workers"] = {
        loader: base_seed
        for loader, base_seed in state.get("workers", {}).items()
        if (f"{loader}.generator" if f"{loader}.generator" in own else "torch") not in changed
    }
    if began := state.get("began"):
        found["began"] = began["random"] | changed
    if record := state.get("recorded"):
        found["start"] = record["start"]["random"] | changed
        found["log"] = {
            item: {name: one for name, one in states.items() if name not in changed}
            for item, states in record["log"].items()
        }
    return found


def _order(state: Mapping[str, Any]) -> Encoded:
    """The generators as the epoch's first draw found them."""
    states: Encoded = (state.get("began") or {}).get("random", {})
    if record := state.get("recorded"):
        states = states | record["start"]["random"] | record["log"].get(0, {})
    return states


def _seeded(states: Encoded, time: str, seeds: Mapping[str, int], parts: DataParts) -> Encoded:
    """New states, in place of those among ``states``, for the generators that have a seed."""
    wanted = at_time(time, seeds)
    found = parts.seeded_generators(wanted)
    before = _global_state(states)
    after = reseeded(before, wanted)
    return found | {k: encode_tree(one) for k, one in after.items() if one is not before.get(k)}


def _global_state(states: Encoded) -> dict[str, Any]:
    return {name: decode_tree(one) for name, one in states.items() if "." not in name}
