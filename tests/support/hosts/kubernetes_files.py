"""The cluster's addresses, its container image, and the configuration files of its hosts."""

import hashlib
import json
import resource
import secrets
import shutil
import subprocess
import sys
import tarfile

from kubernetes_programs import CNI_PLUGINS, MOUNTED, PATH

CONTROL_ADDRESS = "10.77.0.1"
USERS_ETCD = f"{CONTROL_ADDRESS}:2479"  # for ftrain; Kubernetes has its own
IMAGE = "localhost/train:1"
# kubeadm's, without forwarding. There is no kube-proxy, so the API's name gives its real address.
COREFILE = """
.:53 {{
  errors
  hosts /dev/null {{
    {address} kubernetes.default.svc.cluster.local
    fallthrough
  }}
  kubernetes cluster.local in-addr.arpa ip6.arpa {{
    kubeconfig admin.conf test
    pods insecure
    ttl 30
  }}
  cache 30
}}
"""
CONTAINERD = """
version = 2
[plugins."io.containerd.internal.v1.opt"]
path = "/run/opt"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{image}"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {{bin_dir = "{plugins}", conf_dir = "{folder}/cni"}}
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
base_runtime_spec = "{folder}/container.json"
"""


def node_address(number):
    return f"10.77.0.{10 + number}"


def pod_subnet(number):
    return f"10.78.{number}.0/24"


def _write_json(path, value):
    path.parent.mkdir(exist_ok=True)
    path.write_text(json.dumps(value))


def write_image(folder):
    """image.tar has only BusyBox, and root as its user. It also stands in for Python's image."""
    parts = folder / "image"
    root = parts / "root"
    for name in ("bin", "etc", "tmp"):
        (root / name).mkdir(parents=True)
    (root / "tmp").chmod(0o1777)
    (root / "etc/passwd").write_text("root:x:0:0::/root:/bin/sh\n")
    (root / "etc/group").write_text("root:x:0:\n")
    shutil.copy(shutil.which("busybox", path=PATH), root / "bin")
    for name in ("sh", "sleep"):
        (root / "bin" / name).symlink_to("busybox")
    for name in ("lib", "lib64"):
        (root / name).symlink_to(f"usr/{name}")
    with tarfile.open(parts / "layer.tar", "w") as layer:
        layer.add(root, ".")

    digest = hashlib.sha256((parts / "layer.tar").read_bytes()).hexdigest()
    architecture = subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip()
    config = {
        "architecture": architecture,
        "os": "linux",
        "config": {
            "Env": [f"PATH={sys.prefix}/bin:/bin:/usr/bin", "OMP_NUM_THREADS=1"],
            "WorkingDir": "/shared",
            "Cmd": ["/bin/sleep", "9999999"],  # as a pod's sandbox
        },
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
    }
    _write_json(parts / "config.json", config)
    names = [IMAGE, "python:3.15-slim"]
    manifest = {"Config": "config.json", "Layers": ["layer.tar"], "RepoTags": names}
    _write_json(parts / "manifest.json", [manifest])
    with tarfile.open(folder / "image.tar", "w") as image:
        for name in ("config.json", "layer.tar", "manifest.json"):
            image.add(parts / name, name)


def write_control_plane(folder):
    def openssl(*arguments):
        subprocess.run(["openssl", *arguments], cwd=folder, check=True, capture_output=True)

    folder.mkdir()
    key = ("-newkey", "rsa:2048", "-nodes", "-keyout", "api.key")
    names = f"subjectAltName=IP:{CONTROL_ADDRESS},DNS:kubernetes.default.svc"
    openssl("req", "-x509", *key, "-subj", "/CN=api", "-addext", names, "-out", "api.crt")
    openssl("genrsa", "-out", "accounts.key", "2048")
    token = secrets.token_hex(16)
    (folder / "tokens.csv").write_text(f"{token},admin,1,system:masters\n")
    cluster = {
        "server": f"https://{CONTROL_ADDRESS}:443",
        "certificate-authority": str(folder / "api.crt"),
    }
    kubeconfig = {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "test",
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "admin", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
    }
    _write_json(folder / "admin.conf", kubeconfig)
    (folder / "Corefile").write_text(COREFILE.format(address=CONTROL_ADDRESS))


def write_node(folder, number):
    (folder / "log").mkdir(parents=True)
    addresses = {
        "type": "host-local",
        "subnet": pod_subnet(number),
        "routes": [{"dst": "0.0.0.0/0"}],
    }
    plugins = [{"type": "ptp", "ipam": addresses}]
    network = {"cniVersion": "0.4.0", "name": "pods", "plugins": plugins}
    _write_json(folder / "cni/pods.conflist", network)
    containerd = CONTAINERD.format(image=IMAGE, plugins=CNI_PLUGINS, folder=folder)
    (folder / "containerd.toml").write_text(containerd)
    _write_json(folder / "container.json", _container())
    kubelet = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": {"webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
        "clusterDNS": [CONTROL_ADDRESS],
        "clusterDomain": "cluster.local",
        "resolvConf": "",
        # The rest keeps the kubelet from changing or judging the machine.
        "cgroupDriver": "cgroupfs",
        "oomScoreAdj": 0,
        "maxOpenFiles": resource.getrlimit(resource.RLIMIT_NOFILE)[1],
        "makeIPTablesUtilChains": False,
        "volumePluginDir": "/run/flex",
        "failSwapOn": False,
        "evictionHard": {"memory.available": "100Mi"},
        "imageGCHighThresholdPercent": 100,
        "localStorageCapacityIsolation": False,
    }
    _write_json(folder / "kubelet.json", kubelet)


def _container():
    """What every container starts from. It has the machine's Python, so the manifests need none."""

    def mount(kind, path, *options):
        source = path if kind == "bind" else kind
        return {"destination": path, "type": kind, "source": source, "options": options}

    namespaces = ("pid", "ipc", "uts", "mount", "network")
    return {
        "ociVersion": "1.0.2",
        "root": {"path": "rootfs"},
        "process": {"cwd": "/", "user": {}, "capabilities": {}},
        "mounts": [
            mount("proc", "/proc"),
            mount("tmpfs", "/dev", "mode=755", "size=65536k"),
            mount("devpts", "/dev/pts", "newinstance", "ptmxmode=0666"),
            mount("tmpfs", "/dev/shm", "mode=1777", "size=65536k"),
            mount("mqueue", "/dev/mqueue"),
            mount("sysfs", "/sys", "ro"),
            *(mount("bind", folder, "rbind", "ro") for folder in MOUNTED),
        ],
        "linux": {
            "resources": {"devices": [{"allow": False, "access": "rwm"}]},
            "namespaces": [{"type": kind} for kind in namespaces],
        },
    }
