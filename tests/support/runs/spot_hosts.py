"""Hosts that have only a bucket in common, and vanish together with their disks."""

import itertools
import shutil
import threading
from contextlib import ExitStack, contextmanager

import spot_job
import torch
from launching import Launch, rows, wait_for
from own_host import on_host
from s3_server import free_port, gateway
from safetensors.torch import load_file

from ftrain.checkpoint.remote.place import Place
from ftrain.checkpoint.remote.store import RemoteStore
from ftrain.launch.cli import main

SECRET = {"FTRAIN_SECRET": "correct horse battery staple, and more"}


class SpotHosts(ExitStack):
    """Launches ``spot_job.py``. Each host has a folder and a host name of its own.

    The bucket denies the writes of the access keys in ``read_only``.
    """

    def __init__(self, folder, server):
        super().__init__()
        self.folder = folder
        self.env = dict(SECRET)
        self.is_down = False
        self.read_only = set()
        self.held = []
        self._holds = ()
        self._released = threading.Event()
        self._numbers = itertools.count()
        self._options = []
        self.uri = self.enter_context(gateway(server, "bucket/run", self._intercept))
        self.store = RemoteStore(Place(self.uri))
        self.callback(self.store.place.close)

    def _intercept(self, method, path, headers):
        if method == "PUT" and path.partition("?")[0].endswith(self._holds):
            self.held.append(path)
            self._released.wait()
            return 503, {}
        key = headers.get("Authorization", "").partition("Credential=")[2].partition("/")[0]
        if key in self.read_only and method not in ("GET", "HEAD"):
            return 403, {}, "AccessDenied"
        return (503, {}) if self.is_down else None

    @contextmanager
    def in_mid_upload(self, host, rank):
        """A checkpoint has all of its objects but that of ``rank``, which never arrives."""
        self.held.clear()
        self._released.clear()
        self._holds = (f"rank{rank}.seg",)
        saving = threading.Thread(target=main, args=(["save", str(host.run_dir)],))
        saving.start()
        try:
            path = wait_for(lambda: self.held)[0]
            folder = "/".join(path.split("/")[3:5])
            others = len(self.formation(host)["places"]) - 1
            wait_for(lambda: len(self.store.place.names_in(folder)) == others)
            self._holds = ()
            yield int(folder.partition("/")[2])
        finally:
            self._holds = ()
            self._released.set()
            self.callback(saving.join)

    def job(self, *options, same_endpoint=False):
        """The next hosts belong to a new job. At another endpoint, it waits for the lease."""
        endpoint = self._options[0] if same_endpoint else f"--rdzv-endpoint=127.0.0.1:{free_port()}"
        self._options = [endpoint, f"checkpoint.remote={self.uri}", *options]

    def host(self, node, *options, **harness):
        name = f"spot{next(self._numbers)}"
        folder = self.folder / name
        folder.mkdir()
        shutil.copy(spot_job.__file__, folder / "train.py")
        tokens = [*self._options, f"--node-rank={node}", *options]
        harness = {"prefix": on_host(name), "env": self.env} | harness
        return self.enter_context(Launch(folder, *tokens, **harness))

    def host_with_key(self, key, node, *options, **harness):
        return self.host(node, *options, env=self.env | {"AWS_ACCESS_KEY_ID": key}, **harness)

    def lose(self, *hosts):
        for host in hosts:
            host.popen.kill()
        for host in hosts:
            host.wait()
            assert host.gone_after(30)
            assert not list(host.run_dir.rglob("*.seg"))
            # In one step, because a waiting `ftrain save` keeps rewriting its request there.
            host.run_dir.rename(host.run_dir.with_name("lost"))

    def formation(self, host):
        return host.events("formation")[-1]["formation"]

    def generation_of(self, host, *, nodes):
        """Wait until an elastic job has this size."""
        wait_for(lambda: host.events("formation"), 120)
        wait_for(lambda: len(self.formation(host)["places"]) == nodes, 120)
        return self.formation(host)["epoch"]

    def train(self, host, steps=8, *, after=0):
        """Wait for so many more steps on ``host``, in a generation after that one."""

        def done():
            assert host.popen.poll() is None, host.shown
            found = (row for path in host.run_dir.glob("steps/*.jsonl") for row in rows(path))
            return {row["step"] for row in found if row.get("epoch", 0) > after and "step" in row}

        before = len(done())
        wait_for(lambda: len(done()) >= before + steps, 180)
        return max(done())

    def require_plain_weights(self, place=None):
        """Returns the step of the newest checkpoint, which has to equal plain PyTorch's."""
        step = self.store.find().step
        out = self.folder / f"weights-{next(self._numbers)}"
        assert (
            main(["checkpoints", "export", "--to=safetensors", str(place or self.uri), str(out)])
            == 0
        )
        weights = load_file(out / "model.safetensors")
        torch.testing.assert_close(weights, dict(spot_job.plain_weights(step)), rtol=0, atol=1e-11)
        return step
