"""The generators' states in a saved data position, and how to give some of them new seeds.

A position has the states of the data's own generators at the step boundary, its seed for workers,
and the states of all generators that the epoch's order was drawn from.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import xxhash

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.runtime.state.data.parts import DataParts, Encoded
from ftrain.runtime.state.random_state import mix, random_digests, reseeded

# The times of a state, as they appear in the keys of runtime/state/seeding/rules.py.
NOW = "now"
ORDER = "order"
SEED = "data.seed"  # the name of the position's seed among the generators


def digests_of(states: Encoded) -> dict[str, int]:
    """A digest of each generator in a result of :meth:`DataParts.random`."""
    own = {name: xxhash.xxh3_64_intdigest(one) for name, one in states.items() if "." in name}
    return own | random_digests(_global_state(states))


def saved_digests(state: Mapping[str, Any]) -> dict[str, int]:
    """The digests of a saved position's generators, by key."""
    now = digests_of(state.get("generators", {})) | {SEED: mix(int(state["seed"]))}
    found = {f"{NOW}:{name}": one for name, one in now.items()}
    return found | {f"{ORDER}:{name}": one for name, one in digests_of(_order(state)).items()}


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
    # Without their saved seeds, a stream's workers get the ones that the replay draws.
    found["workers"] = {} if changed else state.get("workers", {})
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
    """New states for those of ``states`` that have a seed."""
    wanted = {name: seeds[f"{time}:{name}"] for name in states if f"{time}:{name}" in seeds}
    found = parts.seeded_generators(wanted)
    before = _global_state(states)
    after = reseeded(before, wanted)
    return found | {k: encode_tree(one) for k, one in after.items() if one is not before.get(k)}


def _global_state(states: Encoded) -> dict[str, Any]:
    return {name: decode_tree(one) for name, one in states.items() if "." not in name}
