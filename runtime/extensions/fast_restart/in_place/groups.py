"""Gives the script's process groups new connections, and aborts the old ones.

DDP, FSDP2 and ``DeviceMesh`` keep their group objects, and a backend is bound to the store that it
was created with.  So each of the script's groups gets a **replacement** in the new generation's
store, to which the router sends its collectives.
"""

from __future__ import annotations

import inspect
import os
import socket
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from threading import Thread
from typing import Any

import torch
import torch.distributed as dist
import xxhash
from torch._C._distributed_c10d import HashStore, PrefixStore, Store, TCPStore
from torch.distributed.device_mesh import DeviceMesh

from ftrain.checkpoint.device import training_gpu
from ftrain.comms.environment import rank_environment, temporary_variable
from ftrain.comms.protocol.messages import Formation
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.base.process_group import backend_for, backends, current_group, replacements

_OWN = "ftrain-"  # begins the name of a replacement
_FOR_EVER = timedelta(days=7)  # the agent ends a wait that is too long
_NAMES_PER_EPOCH = 1 << 20

_c10d: Any = dist.distributed_c10d


class Groups:
    """Watches the creation of process groups.  ``alone``: none connects until :meth:`connect`."""

    def __init__(self, patches: Patches, *, alone: bool) -> None:
        self._alone = alone
        self._arguments: dict[str, dict[str, Any]] = {}  # by name, of the script's groups
        self._pollers: dict[str, set[int]] = {}  # by name: gloo's epoll descriptors
        self._device_id: torch.device | None = None  # that the default group has lost
        self._helper = _c10d._new_process_group_helper
        self._signature = inspect.signature(self._helper)
        patches.wrap(_c10d, "_new_process_group_helper", self._create)
        patches.wrap(DeviceMesh, "_init_one_process_group", self._create_for_mesh)
        patches.wrap(_c10d, "rendezvous", self._rendezvous)
        patches.wrap(_c10d, "_store_based_barrier", self._barrier)

    def keys(self) -> list[str]:
        """A name for each of the script's groups that is the same on all of its ranks."""
        return list(_script_groups())

    def has_split(self) -> bool:
        """Whether the script has itself split an nccl2 group, which :meth:`abort` could hang on."""
        return any(
            group.group_name not in self._arguments and any(map(_is_nccl2, _backends_of(group)))
            for group in _script_groups().values()
        )

    def abort(self) -> None:
        """End the pending collectives without a peer's help; any thread may call it.

        NCCL's abort waits for the GPU, which another group's kernel may block until that group is
        aborted too.  So each group gets a thread.  torch's own ``_abort_process_group`` relies on
        coalescing instead, which in nccl2 does not defer that wait.
        """
        threads = []
        for group in map(current_group, _script_groups().values()):
            _shut_down_sockets(self._pollers.pop(group.group_name, set()))  # gloo has no abort
            if not _only_gloo(group):
                threads.append(
                    Thread(target=_abort, args=[group], name="ftrain-abort", daemon=True)
                )
                threads[-1].start()
        for thread in threads:
            thread.join()

    def connect(self, store: Store, epoch: int) -> None:
        """Replace every group; all ranks have to call it, after :meth:`abort`."""
        self._alone = False
        if not dist.is_initialized():
            return
        world, default = _c10d._world, _c10d._get_default_group()
        for old in list(replacements.values()):
            dist.destroy_process_group(old)
            world.tags_to_pg.pop(f"user:{old.group_name}", None)
        replacements.clear()
        # Later groups can't be split from the default group's backend, nor use its store.
        self._device_id = self._arguments[default.group_name].get("device_id")
        default.bound_device_id, world.group_count = None, epoch * _NAMES_PER_EPOCH
        world.pg_map[default] = world.pg_map[default][0], PrefixStore("default_pg", store)
        for key, group in _script_groups().items():
            name = f"{_OWN}{epoch}-{key}"
            given = self._arguments.get(group.group_name)
            given = given or self._arguments[default.group_name] | {"backend_options": None}
            replacements[group] = self._replacement(group, name, store, given, epoch)

    def _replacement(
        self, group: Any, name: str, store: Store, given: dict[str, Any], epoch: int
    ) -> Any:
        world, before, gpu = _c10d._world, _pollers(), given.get("device_id")
        create = self._without_peers if _only_gloo(group) else partial(self._with_peers, group)
        (made, _), reconfigurable = create(
            group_size=group.size(),
            group_rank=group.rank(),
            global_ranks_in_group=dist.get_process_group_ranks(group),
            backend=world.pg_map[group][0],
            store=store,
            group_name=name,
            backend_options=given.get("backend_options"),
            timeout=given["timeout"],
            pg_tag=name,
            group_desc=group.group_desc,
        )
        world.pg_group_ranks[made] = dict(world.pg_group_ranks[group])
        if gpu is not None:
            made.bound_device_id = backend_for(made, gpu).bound_device_id = gpu
        for number, backend in enumerate(_backends_of(made) if reconfigurable else ()):
            handles = PrefixStore(f"{name}/handles/{number}", store)
            _reconfigure(backend, handles, epoch, given["timeout"])
        self._pollers[name] = _pollers() - before
        return made

    def _with_peers(self, group: Any, **given: Any) -> tuple[Any, bool]:
        """A reconfigurable nccl2 group ends its kernels by itself after a timeout or a network
        error.  The rank would then seal a snapshot with wrong values, so replacements never are."""
        if hasattr(given["backend_options"], "enable_reconfigure"):
            given["backend_options"].enable_reconfigure = False
        if any(_is_nccl2(backend) for backend in _backends_of(group)):
            given["device_id"] = training_gpu()  # it connects at once, by default on LOCAL_RANK
        return self._helper(**given), False

    def _without_peers(self, **given: Any) -> tuple[Any, bool]:
        """Since torch 2.14, gloo and nccl2 can get their peers later; returns whether they do."""
        if "enable_reconfigure" in self._signature.parameters:
            try:
                return self._helper(**given | {"enable_reconfigure": True}), True
            except RuntimeError as error:
                if "enable_reconfigure" not in str(error):
                    raise
            if hasattr(options := given.get("backend_options"), "enable_reconfigure"):
                options.enable_reconfigure = False  # type: ignore[union-attr]
        return self._helper(**given), False

    def _create(self, create: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        given = self._signature.bind(*args, **kwargs).arguments
        name, before = given["group_name"], _pollers()
        given["device_id"] = given.get("device_id") or self._device_id  # or nccl2 takes LOCAL_RANK
        self._arguments[name] = given
        if given.get("device_id") is not None:  # the script's group loses it, but not the new one
            warnings.filterwarnings("ignore", r"barrier\(\): using the device under current")
        if self._alone:
            with temporary_variable("TORCH_GLOO_LAZY_INIT", "1"):
                return self._without_peers(**given | {"device_id": None})[0]
        with self._without_splitting():
            made = create(**given)
        self._pollers[name] = _pollers() - before
        return made

    def _create_for_mesh(self, create: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        with self._without_splitting():
            return create(*args, **kwargs)

    @contextmanager
    def _without_splitting(self) -> Iterator[None]:
        """torch splits new groups from a default group that is bound to a GPU.  In nccl2 they then
        share a lock, which one group's abort holds while it waits for another group's kernel."""
        default = _c10d._world.default_pg
        if default is None or (gpu := default.bound_device_id) is None:
            yield
            return
        before, self._device_id, default.bound_device_id = self._device_id, gpu, None
        try:
            yield
        finally:
            self._device_id, default.bound_device_id = before, gpu

    def _rendezvous(
        self, meet: Callable[..., Any], url: str, rank: int = -1, world_size: int = -1, **more: Any
    ) -> Any:
        if not self._alone:
            return meet(url, rank, world_size, **more)
        own = rank_environment()
        return iter([(HashStore(), own.rank, own.world_size)])

    def _barrier(self, wait: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        if not self._alone:
            wait(*args, **kwargs)


def open_store(formation: Formation) -> Store:
    """A client of the formation's store."""
    return TCPStore(formation.store_host, formation.store_port, timeout=_FOR_EVER)


def meet(store: Store, key: str, count: int) -> None:
    """Wait until ``count`` processes have called it with ``key``."""
    if store.add(key, 1) == count:
        store.set(f"{key}/done", "")
    store.wait([f"{key}/done"], _FOR_EVER)


def _script_groups() -> dict[str, Any]:
    """The script's groups, keyed by their ranks: torch's names depend on whether one was split."""
    found, seen = {}, Counter[str]()
    for group, name in list(_c10d._world.pg_names.items()):
        if not name.startswith(_OWN):
            ranks = xxhash.xxh3_64_hexdigest(repr(dist.get_process_group_ranks(group)).encode())
            seen[ranks] += 1
            found[f"{ranks}-{seen[ranks]}"] = group
    return found


def _only_gloo(group: Any) -> bool:
    return set(backends(group).values()) == {"gloo"}


def _is_nccl2(backend: Any) -> bool:
    return isinstance(backend, getattr(dist, "ProcessGroupNCCL2", ()))


def _abort(group: Any) -> None:
    with suppress(RuntimeError):
        group.abort()


def _backends_of(group: Any) -> list[Any]:
    by_name = {name: torch.device(device) for device, name in sorted(backends(group).items())}
    return [backend_for(group, device) for device in by_name.values()]


def _reconfigure(backend: Any, store: Store, epoch: int, timeout: timedelta) -> None:
    store.set(str(backend.rank()), backend.get_reconfigure_handle())
    options = _c10d.ReconfigureOptions()
    handles = store.multi_get([str(rank) for rank in range(backend.size())])
    options.uuid, options.handles, options.timeout = epoch, [h.decode() for h in handles], timeout
    backend.reconfigure(options).wait()


def _pollers() -> set[int]:
    found = set()
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            if os.readlink(f"/proc/self/fd/{name}") == "anon_inode:[eventpoll]":
                found.add(int(name))
    return found


def _shut_down_sockets(pollers: set[int]) -> None:
    for fd in (fd for poller in pollers for fd in _watched(poller)):
        with suppress(OSError):
            copy = os.dup(fd)
            try:
                connection = socket.socket(fileno=copy)
            except OSError:
                os.close(copy)
                continue
            with connection:
                connection.getpeername()  # raises for the listening socket
                connection.shutdown(socket.SHUT_RDWR)


def _watched(poller: int) -> Iterator[int]:
    with suppress(OSError):
        for line in Path(f"/proc/self/fdinfo/{poller}").read_text().splitlines():
            if line.startswith("tfd:"):
                yield int(line.split()[1])
