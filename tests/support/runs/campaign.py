"""Runs a plan: signals a job's processes from outside, and launches it again as a scheduler does.

Faults wait for conditions and the job trains until it is told to end, so a busy machine only makes
a campaign longer. Only processes of the campaign's own launches are signalled.
"""

import math
import os
import random
import signal
import time
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial

from campaign_checks import TIERS, advances, check_exit, open_lapses
from campaign_plans import EVALUATE_EVERY, Fault
from etcd_server import EtcdCluster
from launching import Launch, rows, wait_for
from locations import SCRIPTS
from small_disk import small_disk

from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.recovery.injection.coordinator_hold import hold_node
from ftrain.recovery.node_file import read_node_files

JOB = SCRIPTS / "pytorch/campaign_job.py"
TIMEOUT_S = 100.0


@dataclass
class Injection:
    """A fault that has happened. The times are Unix times."""

    target: str
    action: str
    node: int | None
    rank: int | None
    began_s: float
    ended_s: float = math.inf


class Campaign:
    """One run, with all its launches."""

    def __init__(self, folder, plan):
        self.folder, self.run_dir = folder, folder / "run"
        self.plan, self.features = plan, plan.features
        self.injections, self.exit_codes = [], []
        self.ending_s = math.inf  # when the job was told its last step
        self.saved_step = None  # of the newest checkpoint at the end
        self._checkpoints = self.run_dir / "checkpoints"
        self._chance = random.Random(plan.seed)
        self._options = self.features.options()
        self._arguments = [*self.features.arguments(), f"--workers={self.features.workers}"]
        if self.features.far_apart:
            self._arguments.append("--step-s=0.003")
        self._hosts = self.features.nodes + self.features.spares if self.features.etcd else 1
        self._launches = {}  # by host: the launch, when it began, and the stack that ends it
        self._lasting = []  # the deadline, the injection, and the function that ends it
        self._known_pids = set()
        self._stopping = False  # no host is launched again until all have exited
        self._stack = ExitStack()

    def run(self):
        with self._stack:
            self._start_services()
            for fault in self.plan.at("now", "training", "fork"):
                self._inject(fault)
            self._await_protection()
            self._finish()
            self.saved_step = DurableStore(self._checkpoints).versions()[0].step
        return self

    def events(self, kind):
        return [one for one in rows(self.run_dir / "events.jsonl") if one["kind"] == kind]

    def steps(self, since_s=0.0):
        """The boundaries that rank 0 has reached since then."""
        records = rows(self.run_dir / "steps" / "rank0.jsonl")
        return [r["step"] + 1 for r in records if r["kind"] == "step" and r["wall_s"] > since_s]

    # ---- the stages of a campaign

    def _start_services(self):
        if any(fault.target == "disk" for fault in self.plan.faults):
            self._fill = self._stack.enter_context(small_disk(self.folder / "disk", "8m"))
            self._checkpoints = self.folder / "disk" / "checkpoints"
            self._options.append(f"checkpoint.dir={self._checkpoints}")
        if self.features.etcd:
            self._etcd = EtcdCluster(self.folder / "etcd", 1)
            self._stack.callback(self._etcd.kill)
            self._etcd.start()
            self._options += ["--run-id=campaign", "--local-addr=127.0.0.1", "store.lease_s=3"]
            self._options.append(f"store.endpoints={self._etcd.endpoints[0]}")

    def _await_protection(self):
        """Once the faults are over, every tier has to advance again, and more than once."""
        self._wait("the faults' end", lambda: all(math.isinf(one[0]) for one in self._lasting))
        self._await_training()
        self._end_faults()
        since_s = time.time()
        for tier in TIERS:
            self._wait(f"the {tier} tier to advance", partial(self._advanced, tier, since_s))
        self._wait("every lapse to end", lambda: not open_lapses(self))
        self._wait("all hosts", lambda: len(self._processes("agent")) >= self._hosts)

    def _advanced(self, tier, since_s):
        features = self.features
        if tier == "checkpoint" and not features.checkpoints:
            return True
        if tier == "parity" and not features.snapshots:  # its rounds are minutes apart
            return True
        if tier == "parity":
            nodes = len(self.events("formation")[-1]["formation"]["places"])
            if not (features.fsdp and features.parity and nodes > 1):
                return True
        saved = {step for wall_s, step in advances(self, tier) if wall_s > since_s}
        return len(saved.intersection(self.steps(since_s))) >= 2

    def _finish(self):
        if not self.features.stops_early:
            self._inject(Fault("launcher", "TERM", "now"))
            for fault in self.plan.at("stop"):
                self._inject_unless_over(fault)
            self._wait("the stop", lambda: not self._launches, relaunch=False)
        last = (max(self.steps()) // EVALUATE_EVERY + 2) * EVALUATE_EVERY
        self.ending_s = time.time()
        if self.features.stops_early:
            (self.folder / "next").write_text(str(last))
            (self.folder / "next").replace(self.folder / "last_step")
        else:
            self._arguments.append(f"--steps={last}")
        for fault in self.plan.at("end", "save"):
            self._wait("the last step", lambda: max(self.steps()) >= last - 1)
            if fault.moment == "save":
                self._wait("the loop's end", lambda: any(self.folder.glob("weights-*")))
            self._inject_unless_over(fault)
        self._wait("the job's end", lambda: 0 in self.exit_codes and not self._launches)

    def _await_training(self):
        since_s = time.time()
        self._wait("training to continue", lambda: len(self.steps(since_s)) >= 8)

    # ---- faults

    def _inject(self, fault):
        if fault.moment == "training":
            self._await_training()
        due_s = time.time() + fault.delay_s
        self._wait(f"a target for {fault}", lambda: time.time() >= due_s and self._try(fault))

    def _inject_unless_over(self, fault):
        time.sleep(fault.delay_s)
        self._try(fault)

    def _try(self, fault):
        """Inject the fault if its target exists."""
        if fault.target in ("disk", "etcd"):
            if not self._processes("agent"):  # a launch is right to refuse to start without them
                return False
            self._record(fault, None, None, time.time(), self._break_service(fault))
            return True
        found = [one for one in self._processes(fault.target) if fault.node in (None, one[1])]
        if fault.moment == "fork":
            found = [one for one in found if one[0] not in self._known_pids]
        stop = (fault.target, fault.action) == ("launcher", "TERM")
        if len(found) < (self._hosts if stop else 1):
            return False
        self._stopping |= stop
        self._known_pids = {pid for one in read_node_files(self.run_dir) for pid in one.pids}
        for pid, node, rank in found if stop else [self._chance.choice(found)]:
            if (fault.target, fault.action) == ("agent", "KILL") and fault.lasts_s:
                hold_node(self.run_dir, node, fault.lasts_s)
            began_s = time.time()
            try:
                os.kill(pid, signal.Signals[f"SIG{fault.action}"])
            except ProcessLookupError:
                return False
            end = partial(self._continue, pid) if fault.action == "STOP" else None
            self._record(fault, node, rank, began_s, end)
        return True

    def _break_service(self, fault):
        """Returns the function that repairs it."""
        if fault.target == "disk":
            self._fill(True)
            return partial(self._fill, False)
        (server,) = self._etcd.nodes
        if fault.action == "STOP":
            server.pause()
            return server.resume
        server.kill()
        return self._etcd.start

    def _continue(self, pid):
        if pid in self._pids():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)

    def _record(self, fault, node, rank, began_s, end):
        injection = Injection(fault.target, fault.action, node, rank, began_s)
        self.injections.append(injection)
        print(f"{began_s:.2f} {fault}: node {node}, rank {rank}")
        if end:
            self._lasting.append((began_s + fault.lasts_s, injection, end))
        else:
            injection.ended_s = time.time()

    def _end_faults(self, due_s=math.inf):
        for entry in list(self._lasting):
            deadline_s, injection, end = entry
            if deadline_s <= due_s:
                end()
                injection.ended_s = time.time()
                self._lasting.remove(entry)

    # ---- processes and launches

    def _pids(self):
        return {pid for launch, *_ in self._launches.values() for pid in launch.processes()}

    def _processes(self, target):
        """The pid, node and rank of each live process of that kind."""
        found = []
        for host, (launch, *_) in self._launches.items():
            alive, host_node = launch.processes(), host if self.features.etcd else None
            files = [one for one in read_node_files(self.run_dir) if one.agent_pid in alive]
            coordinators = [pid for pid in alive if "-m ftrain.launch.coordinator " in alive[pid]]
            listed = {
                # Until it has started an agent, a launcher may have no signal handlers.
                "launcher": [(launch.popen.pid, host_node, None)] if files else [],
                "coordinator": [(pid, host_node, None) for pid in coordinators],
                "agent": [(one.agent_pid, one.node, None) for one in files],
                "manager": [(one.smp_pid, one.node, None) for one in files],
                "fork_server": [(one.worker_server_pid, one.node, None) for one in files],
                "rank": [(r.pid, one.node, r.rank) for one in files for r in one.ranks],
            }[target]
            found += [one for one in listed if one[0] in {launch.popen.pid, *alive}]
        return found

    def _wait(self, what, condition, relaunch=True):
        deadline_s = time.monotonic() + TIMEOUT_S

        def supervise():
            assert time.monotonic() < deadline_s, f"waited {TIMEOUT_S} s for {what}"
            self._end_faults(time.time())
            self._collect_exits()
            if relaunch and not self._stopping and 0 not in self.exit_codes:
                for host in set(range(self._hosts)) - set(self._launches):
                    self._launch(host)
            return condition()

        wait_for(supervise, math.inf)

    def _collect_exits(self):
        for host, (launch, began_s, stack) in list(self._launches.items()):
            if (code := launch.popen.poll()) is not None:
                print(f"{time.time():.2f} host {host} exited with {code}")
                self._end_faults()
                with stack:
                    check_exit(self, launch, began_s)
                self.exit_codes.append(code)
                del self._launches[host]
        self._stopping &= bool(self._launches)

    def _launch(self, host):
        began_s, stack = time.time(), self._stack.enter_context(ExitStack())
        launch = Launch(
            self.folder,
            *self._options,
            *([f"--node-rank={host}"] if self.features.etcd else []),
            script=JOB,
            arguments=self._arguments,
            update_steps=self.features.update_steps,
            lapses=(*TIERS, "final"),  # campaign_checks.py demands a cause and an end
        )
        self._launches[host] = stack.enter_context(launch), began_s, stack
