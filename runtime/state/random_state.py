"""The random number generators of a process as one small value."""

from __future__ import annotations

import ctypes
import random
import struct
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
import xxhash

from ftrain.checkpoint import device
from ftrain.checkpoint.formats.codec import encode_tree
from ftrain.comms.errors import StateError

GENERATORS = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)
_MT19937_BYTES = 624 * 4 + 4  # the generator's words and its position in them
_encoded: dict[str, tuple[object, bytes]] = {}  # by generator: its newest state, and the encoding


def random_state() -> dict[str, Any]:
    """The state of Python's, NumPy's, torch's and all CUDA generators.  Never initialises CUDA."""
    return {
        "python": _plain_python(random.getstate()),
        "numpy": _numpy.read(),
        "torch": torch.get_rng_state(),
        **_gpu_state(),
    }


def encoded_random_state() -> dict[str, bytes]:
    """Each value of :func:`random_state`, encoded again only if its generator was used."""
    python, numpy, cpu = random.getstate(), _numpy.read(), torch.get_rng_state()
    if _encoded.get("python", (None,))[0] != python:
        _encoded["python"] = python, encode_tree(_plain_python(python))
    if _encoded.get("numpy", (None,))[0] is not numpy:
        _encoded["numpy"] = numpy, encode_tree(numpy)
    if _encoded.get("torch", (None,))[0] != (memory := cpu.numpy().tobytes()):
        _encoded["torch"] = memory, encode_tree(cpu)
    found = {name: _encoded[name][1] for name in ("python", "numpy", "torch")}
    return found | {name: encode_tree(one) for name, one in _gpu_state().items()}


def _gpu_state() -> dict[str, Any]:
    if not device.cuda_in_use():
        return {}
    return {"cuda": device.gpu_rng_states(), "gpu": device.rank_gpu().index}


def random_digests(state: Mapping[str, Any]) -> dict[str, int]:
    """A digest of each generator in a part of a :func:`random_state`.  Of the GPUs, the rank's own
    one counts: its index differs between ranks."""
    found = {name: state[name] for name in ("python", "numpy", "torch") if name in state}
    if "cuda" in state:
        found["cuda"] = state["cuda"][state.get("gpu") or 0]
    return {name: xxhash.xxh3_64_intdigest(encode_tree(one)) for name, one in found.items()}


def reseeded(state: Mapping[str, Any], seeds: Mapping[str, int]) -> dict[str, Any]:
    """``state``, in which the generators that ``seeds`` names begin anew.

    Raises as :func:`set_random_state`.
    """
    found = dict(state)
    if "python" in seeds:
        found["python"] = _plain_python(random.Random(seeds["python"]).getstate())
    if "numpy" in seeds:
        found["numpy"] = _seeded_numpy(state["numpy"], seeds["numpy"])
    if "torch" in seeds:
        found["torch"] = torch.Generator().manual_seed(seeds["torch"]).get_state()
    if "cuda" in seeds and (count := device.gpu_count()):
        # The rank's own GPU comes first, and set_random_state() moves it to its index.
        found["cuda"] = device.seeded_gpu_rng_states(mix(seeds["cuda"], n) for n in range(count))
        found["gpu"] = 0
    return found


def derived_random_state(state: dict[str, Any], number: int) -> dict[str, Any]:
    """New seeds for all generators.  Each follows from that generator's old state and ``number``,
    so two ranks' equal generators stay equal.  Raises as :func:`set_random_state`."""
    return reseeded(state, {name: mix(one, number) for name, one in random_digests(state).items()})


def newcomer_random_state(state: dict[str, Any], rank: int) -> dict[str, Any]:
    """Derive a new rank's RNG state from another rank's ``state`` and from ``rank`` alone, so that
    no two ranks draw the same numbers.  Raises as :func:`set_random_state`."""
    return derived_random_state(state, mix(rank, *random_digests(state).values()))


def is_generator(value: object) -> bool:
    """Whether it is a generator of Python, NumPy or torch, other than the global ones."""
    return (
        issubclass(type(value), GENERATORS)
        and not isinstance(value, random.SystemRandom)
        and value is not torch.default_generator
    )


def generator_state(generator: Any) -> Any:
    """The state of any :func:`is_generator`, in values that can be encoded."""
    if isinstance(generator, np.random.Generator):
        return generator.bit_generator.state
    if isinstance(generator, np.random.RandomState):
        return generator.get_state(legacy=False)
    if isinstance(generator, random.Random):
        version, words, gauss = generator.getstate()
        return version, np.array(words, np.uint32), gauss
    return generator.get_state()


def set_generator_state(generator: Any, state: Any) -> None:
    """Load a :func:`generator_state`."""
    if isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    elif isinstance(generator, random.Random):
        generator.setstate((state[0], tuple(state[1].tolist()), state[2]))
    else:
        generator.set_state(state)


def generator_digest(generator: Any) -> int:
    """A number for what any :func:`is_generator` would draw next."""
    return xxhash.xxh3_64_intdigest(encode_tree(generator_state(generator)))


def seed_generator(generator: Any, seed: int) -> None:
    """Seed any :func:`is_generator` in place."""
    if isinstance(generator, torch.Generator):
        generator.manual_seed(seed)
    elif isinstance(generator, np.random.Generator):
        generator.bit_generator.state = type(generator.bit_generator)(seed).state
    else:
        generator.seed(seed % 2**32)


def set_random_state(state: dict[str, Any]) -> None:
    """Restore a :func:`random_state`; StateError if NumPy's generator is of another kind here."""
    _require_same_kind(state["numpy"])
    version, words, gauss = state["python"]
    random.setstate((version, tuple(int(word) for word in words), gauss))
    np.random.set_state(state["numpy"])
    torch.set_rng_state(state["torch"])
    if "cuda" in state:
        device.set_gpu_rng_states(state["cuda"], state.get("gpu"))


def seed_everything(seed: int) -> None:
    """Seed Python, NumPy and torch from one number (any non-negative int)."""
    random.seed(seed)
    np.random.seed(seed % 2**32)
    torch.manual_seed(seed % 2**63)


def mix(*numbers: int) -> int:
    """One 63-bit seed out of several numbers (splitmix64 finaliser, Steele et al. 2014)."""
    state = 0x9E3779B97F4A7C15
    for number in numbers:
        state = (state + number * 0xBF58476D1CE4E5B9 + 0x94D049BB133111EB) % 2**64
        state = ((state ^ (state >> 30)) * 0xBF58476D1CE4E5B9) % 2**64
        state = ((state ^ (state >> 27)) * 0x94D049BB133111EB) % 2**64
        state ^= state >> 31
    return state >> 1


def _plain_python(state: tuple[Any, ...]) -> tuple[Any, ...]:
    version, words, gauss = state
    packed = struct.pack(f"={len(words)}I", *words)  # a third of the time of np.array(words)
    return version, np.frombuffer(packed, np.uint32), gauss


class _NumpyGenerator:
    """Caches the state of NumPy's global generator while it is unchanged: asking NumPy is slow."""

    def __init__(self) -> None:
        self._memory = b""
        self._state: tuple[Any, ...] = ()

    def read(self) -> tuple[Any, ...] | dict[str, Any]:
        """:func:`numpy.random.get_state` in plain values: a tuple for MT19937, else a dict."""
        generator = _bit_generator()
        if type(generator) is not np.random.MT19937:
            return dict(np.random.get_state(legacy=False))
        memory = ctypes.string_at(generator.ctypes.state_address, _MT19937_BYTES)
        # A second Gaussian number may be held ready, which lies elsewhere: to take it draws none.
        if memory != self._memory or self._state[3]:
            self._state = _plain_numpy(np.random.get_state(legacy=True))
            self._memory = memory
        return self._state


_numpy = _NumpyGenerator()


def _bit_generator() -> Any:
    module: Any = np.random  # whose stubs lack it
    return module.get_bit_generator()


def _require_same_kind(state: Any) -> None:
    """StateError unless NumPy's global generator is of the class that has this state."""
    there = str(state["bit_generator"] if isinstance(state, dict) else state[0])
    here = type(_bit_generator()).__name__
    if there != here:
        raise StateError(
            f"the saved run drew NumPy's random numbers from {there}, this script from {here}: "
            f"call np.random.set_bit_generator(np.random.{there}()) before the Session is made"
        )


def _seeded_numpy(captured: Any, seed: int) -> tuple[Any, ...] | dict[str, Any]:
    """The state of a generator of the same kind that begins with ``seed``."""
    _require_same_kind(captured)
    if isinstance(captured, dict):
        return {**captured, **type(_bit_generator())(seed).state, "has_gauss": 0}
    generator = np.random.RandomState([seed % 2**32, seed >> 32])
    return _plain_numpy(generator.get_state(legacy=True))


def _plain_numpy(state: Any) -> tuple[Any, ...]:
    name, keys, position, has_gauss, cached = state
    return str(name), np.asarray(keys), int(position), int(has_gauss), float(cached)
