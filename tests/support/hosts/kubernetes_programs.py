"""What the cluster needs from this machine, and its programs from conda-forge and Debian."""

import fcntl
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from locations import ROOT

VERSION = "1.34.3"
CONDA = [f"kubernetes-{part}={VERSION}" for part in ("server", "node", "client")]
CONDA += ["coredns=1.8.4"]
DEBIAN = ["containerd", "runc", "containernetworking-plugins", "busybox-static", "etcd-server"]
CACHE = ROOT / ".python" / f"kubernetes-{VERSION}"
FOLDERS = ("conda/bin", "debian/bin", "debian/usr/bin", "debian/usr/sbin")
PATH = os.pathsep.join([*(str(CACHE / folder) for folder in FOLDERS), os.environ["PATH"]])
CNI_PLUGINS = CACHE / "debian/usr/lib/cni"
# The containers take Python, torch and ftrain's editable install from the machine.
MOUNTED = list(dict.fromkeys(["/usr", sys.base_prefix, str(ROOT), sys.prefix]))
CONTROLLERS = {"cpu", "cpuacct", "cpuset", "memory", "devices", "freezer", "pids"}


def own_cgroups():
    """This process's folder in each hierarchy of cgroup v1, by the hierarchy's controllers."""
    found = {}
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        folder = Path("/sys/fs/cgroup", controllers.removeprefix("name="), path.lstrip("/"))
        if controllers and os.access(folder, os.W_OK):
            found[controllers] = folder
    return found


def _need_programs(*names):
    if missing := [name for name in names if not shutil.which(name)]:
        pytest.skip(f"a Kubernetes cluster needs these on the PATH: {', '.join(missing)}")


def _need_success(what, *command, cwd=None):
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True)
    if done.returncode:
        pytest.skip(f"a Kubernetes cluster needs {what}: {done.stderr.strip()}")


def check_machine():
    """Skip the test if no cluster can run here."""
    if os.geteuid() != 0:
        pytest.skip("a Kubernetes cluster needs root")
    writable = {name for controllers in own_cgroups() for name in controllers.split(",")}
    if missing := sorted(CONTROLLERS - writable):
        pytest.skip(f"a Kubernetes cluster needs writable cgroup v1 controllers: {missing}")
    _need_programs("unshare", "nsenter", "ip", "openssl")
    unshare = ("unshare", "--net", "--mount", "--uts", "--ipc", "--cgroup", "--pid", "--fork")
    _need_success("namespaces", *unshare, "true")
    for kind in ("bridge", "veth"):
        _need_success(f"{kind} devices", *unshare, "ip", "link", "add", "type", kind)
    if "overlay" not in Path("/proc/filesystems").read_text().split():
        pytest.skip("a Kubernetes cluster needs the kernel's overlay file system")
    for folder in MOUNTED:
        if Path(folder).stat().st_mode & 0o005 != 0o005:
            pytest.skip(f"the pods don't run as root, so all users must be able to read {folder}")


def fetch_programs():
    """Unpack them into the cache, once. Nothing is installed on the machine."""
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if (CACHE / "complete").exists():
            return
        _need_programs("micromamba", "apt-get", "dpkg")
        create = ("micromamba", "create", "-qy", "--prefix", CACHE / "conda")
        channel = ("--override-channels", "--channel=conda-forge")
        _need_success("packages from conda-forge", *create, *channel, *CONDA)
        _need_success("packages from Debian", "apt-get", "download", "-qq", *DEBIAN, cwd=CACHE)
        for package in CACHE.glob("*.deb"):
            subprocess.run(["dpkg", "--extract", package, CACHE / "debian"], check=True)
            package.unlink()
        (CACHE / "complete").touch()
