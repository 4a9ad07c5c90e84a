"""A real Kubernetes cluster on one machine: a control plane, CoreDNS, and kubelets with containerd.

Each host has its own namespaces and cgroups (host.sh), and their bridge has no way out. The
namespace ``default`` enforces the "restricted" Pod Security Standard, and has the claim ``shared``.
"""

import json
import secrets
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path

import kubernetes_files as files
from kubernetes_programs import PATH, check_machine, fetch_programs, own_cgroups
from launching import wait_for

HOST = Path(__file__).with_name("host.sh")
START_S = 300


class Cluster:
    """The nodes are node1, node2 and so on. As a context manager, it leaves only its logs."""

    def __init__(self, folder, nodes):
        check_machine()
        fetch_programs()
        self.folder = folder
        self.shared = folder / "shared"
        self.nodes = [f"node{number + 1}" for number in range(nodes)]
        self._hosts = {}
        self._cleanup = ExitStack()

    def __enter__(self):
        try:
            self._start()
            self._prepare_namespace()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        print(f"The cluster's logs are in {self.folder}")
        self._cleanup.close()
        codes = {name: host.returncode for name, host in self._hosts.items()}
        assert not any(codes.values()), f"see host.log of those that have failed: {codes}"

    def _start(self):
        files.write_image(self.folder)
        files.write_control_plane(self.folder / "control")
        self._start_host("control", "control_plane", files.CONTROL_ADDRESS)
        self._retry("get", "--raw=/readyz")
        for number, name in enumerate(self.nodes, 1):
            address = files.node_address(number)
            files.write_node(self.folder / name, number)
            self._start_host(name, "node", address)
            self._ip("link", "add", name, "type", "veth", "peer", "eth0", "netns", self._pid(name))
            self._ip("link", "set", name, "master", "lan", "up")
            self._ip("route", "add", files.pod_subnet(number), "via", address)
        self._retry("wait", "--for=condition=Ready", "node", *self.nodes)
        self._retry("get", "serviceaccount", "default")

    def _start_host(self, name, role, address):
        folder = self.folder / name
        # The host's cgroups lie below this process's, so the limits of those still hold.
        cgroup = f"ftrain-test-{name}-{secrets.token_hex(4)}"
        lines = [f"{kind} {parent / cgroup}\n" for kind, parent in own_cgroups().items()]
        (folder / "cgroups").write_text("".join(lines))
        with (folder / "host.log").open("w") as log:
            host = subprocess.Popen(
                ["bash", HOST, role, address],
                cwd=folder,
                env={"PATH": PATH},
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,  # Ctrl-C must not interrupt its cleanup
            )
        self._hosts[name] = host
        self._cleanup.callback(host.wait)
        self._cleanup.callback(host.stdin.close)
        wait_for(lambda: (folder / "isolated").exists() or host.poll() is not None)
        assert host.poll() is None, (folder / "host.log").read_text()

    def _prepare_namespace(self):
        self.kubectl("label", "namespace/default", "pod-security.kubernetes.io/enforce=restricted")
        self.shared.mkdir()
        self.shared.chmod(0o777)
        size = {"storage": "1Gi"}
        common = {"apiVersion": "v1", "metadata": {"name": "shared"}}
        modes = {"accessModes": ["ReadWriteMany"]}
        volume = {**modes, "capacity": size, "hostPath": {"path": str(self.shared)}}
        claim = {**modes, "resources": {"requests": size}}
        self.apply(
            {**common, "kind": "PersistentVolume", "spec": volume},
            {**common, "kind": "PersistentVolumeClaim", "spec": claim},
        )

    def _pid(self, host):
        return (self.folder / host / "pid").read_text().strip()

    def _in_network(self, *command):
        return ["nsenter", f"--target={self._pid('control')}", "--net", *command]

    def _ip(self, *arguments):
        subprocess.run(self._in_network("ip", *arguments), check=True)

    def _kubectl(self, *arguments):
        control = self.folder / "control"
        options = (f"--kubeconfig={control}/admin.conf", f"--cache-dir={control}/cache")
        return self._in_network("kubectl", *options, *arguments)

    def _retry(self, *arguments):
        def succeeds():
            done = subprocess.run(
                self._kubectl(*arguments), env={"PATH": PATH}, capture_output=True
            )
            return done.returncode == 0 or time.sleep(1)  # each attempt takes CPU time

        wait_for(succeeds, START_S)

    def kubectl(self, *arguments, stdin=""):
        """Its output. A warning, such as one from Pod Security, fails too."""
        done = subprocess.run(
            self._kubectl("--warnings-as-errors", *arguments),
            env={"PATH": PATH},
            input=stdin,
            capture_output=True,
            text=True,
            timeout=START_S,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def apply(self, *objects):
        everything = {"apiVersion": "v1", "kind": "List", "items": objects}
        self.kubectl("apply", "--filename=-", stdin=json.dumps(everything))

    def watch(self, resource):
        """An open file that gets a line of JSON for each change of the objects at that API path."""
        path = self.folder / f"{Path(resource).name}.jsonl"
        query = "watch=1&resourceVersion=0&timeoutSeconds=86400"
        command = self._kubectl("get", f"--raw={resource}?{query}")
        with path.open("w") as file:
            process = subprocess.Popen(command, env={"PATH": PATH}, stdout=file)
        self._cleanup.callback(process.wait)
        self._cleanup.callback(process.kill)
        return self._cleanup.enter_context(path.open())

    def kill_container(self, node, container_id):
        """SIGKILL for all of its processes, as at an out-of-memory kill under cgroup v2."""
        pid = self._pid(node)
        enter = ("nsenter", f"--target={pid}", "--mount", f"--pid=/proc/{pid}/ns/pid_for_children")
        kill = ("ctr", "--namespace=k8s.io", "task", "kill", "--signal=KILL", container_id)
        subprocess.run([*enter, *kill], env={"PATH": PATH}, check=True)

    def cut_power(self, node):
        self._ip("link", "set", node, "down")  # first, so that no peer gets a reset
        self._hosts[node].stdin.close()
        self._hosts[node].wait()
