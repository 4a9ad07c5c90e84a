"""The plan of a fault campaign: a job's features and its faults, drawn from a seed."""

import math
import random
from dataclasses import dataclass, replace

EVALUATE_EVERY = 6  # steps; a run ends at a multiple of it
POISON_STEP, FAR_POISON_STEP = 21, 351


@dataclass(frozen=True)
class Features:
    nodes: int = 2
    node_ranks: int = 1
    spares: int = 0
    elastic: bool = False  # it may run with one node less
    etcd: bool = False  # each node has a launch of its own
    fsdp: bool = False
    update_steps: int = 1
    workers: int = 0
    poison: bool = False
    audit_steps: int = 0
    in_place: bool = False
    lean: bool = False
    parity: int = 1
    snapshots: str = "every_steps=3"  # "": the schedule of a job that fails once a week
    checkpoints: str = "every_steps=10"  # "": only at a stop and at the end
    patient: bool = True  # False: timeouts that a stopped process exceeds, as may a busy machine
    stops_early: bool = True  # False: it is stopped, and a new launch reaches its total_steps
    far_apart: bool = False  # steps are short, and hundreds of them lie between two snapshots

    @property
    def world_size(self):
        return self.nodes * self.node_ranks

    @property
    def global_batches(self):
        return math.lcm(self.world_size, self.world_size - self.node_ranks) if self.elastic else 0

    def options(self):
        """For ``ftrain launch``."""
        nodes = f"{self.nodes - 1}:{self.nodes}" if self.elastic else self.nodes
        timeouts = ["detection.hang_s=2", "detection.node_lease_s=3"]
        if self.patient:  # the harness's, except that losing the leader's host takes a whole lease
            timeouts = ["detection.node_lease_s=15"] if self.etcd else []
        return [
            f"--nnodes={nodes}" if self.etcd else f"--local-nodes={nodes}",
            f"--nproc-per-node={self.node_ranks}",
            f"--spares={self.spares}",
            "--max-restarts=100",
            "launch.last_call_s=0.5",
            "launch.stop_grace_s=90",
            "events.progress_every_s=0.25",
            f"launch.drain={self.spares > 0 or (self.far_apart and self.elastic)}",
            f"launch.global_accumulation={self.global_batches}",
            f"recovery.in_place={self.in_place}",
            f"snapshot.{self.snapshots}" if self.snapshots else "checkpoint.mtbf_s=604800",
            f"snapshot.parity={self.parity}",
            f"snapshot.lean={'always' if self.lean else 'auto'}",
            f"numerics.skips_max={10 * self.poison}",
            f"numerics.audit_every_steps={self.audit_steps}",
            *([f"checkpoint.{self.checkpoints}"] if self.checkpoints else []),
            *timeouts,
        ]

    def arguments(self):
        """Those of the script on which its weights depend."""
        poison_step = FAR_POISON_STEP if self.far_apart else POISON_STEP
        return (
            f"--evaluate-every={EVALUATE_EVERY}",
            f"--fsdp={self.fsdp:d}",
            f"--update-steps={self.update_steps}",
            f"--global-batches={self.global_batches}",
            f"--poison={poison_step if self.poison else -1}",
        )


@dataclass(frozen=True)
class Fault:
    """A signal to a process, or a full disk.

    It comes ``delay_s`` after its ``moment``:

    - ``training``: the job has completed several steps since the previous fault;
    - ``now``: at once, and so during start-up or the recovery from the previous fault;
    - ``fork``: the target is a process that did not exist at the previous fault;
    - ``stop``: the job was told to save and stop;
    - ``end``, ``save``: the last step has begun; the script has left its loop.
    """

    target: str  # rank, manager, fork_server, agent, coordinator, launcher, etcd or disk
    action: str = "KILL"  # or STOP, TERM; FULL
    moment: str = "training"
    node: int | None = None  # None: any
    delay_s: float = 0.0
    lasts_s: float = 0.0  # until SIGCONT, room on the disk, or the return of an agent or etcd


@dataclass(frozen=True)
class Plan:
    features: Features
    faults: tuple[Fault, ...]
    seed: int = 0  # chooses among the targets

    def at(self, *moments):
        return [fault for fault in self.faults if fault.moment in moments]


def draw(seed):
    """A seed fixes the features and the faults, but not how they interleave with the job."""
    chance = random.Random(seed)
    features = _draw_features(chance)
    common = [("rank", "KILL")] * 5 + [("manager", "KILL"), ("coordinator", "KILL")] * 3
    common += [(target, "STOP") for target in ("rank", "manager", "coordinator", "fork_server")]
    of_node = [("agent", "KILL")] * 3 + [("agent", "STOP"), ("fork_server", "KILL")]
    of_launch = [("launcher", "TERM"), ("launcher", "KILL")]
    middle = [*chance.choices(common, k=5), chance.choice(of_node + of_launch)]
    middle += [("agent", "KILL")] * features.elastic
    middle += [("agent", "TERM")] * chance.randint(0, features.spares)
    middle += [("disk", "FULL")] * (chance.random() < 0.4)
    if features.etcd:
        middle += [("etcd", chance.choice(["KILL", "STOP"])), ("launcher", "KILL")]
    chance.shuffle(middle)

    def fault(kind, moment):
        delay_s = chance.uniform(0, {"now": 1.0, "training": 0.3}.get(moment, 0.1))
        lasts_s = chance.choice([0.5, 2] if features.patient else [1, 4, 7])
        if kind == ("agent", "KILL"):
            lasts_s = 3 * features.elastic
        elif kind == ("disk", "FULL"):
            lasts_s = min(12, 6 * lasts_s)  # some are long enough for a lapse
        return Fault(*kind, moment, None, round(delay_s, 2), lasts_s)

    faults = [fault(chance.choice(common + of_node), "now")]
    faults += [fault(kind, chance.choice(["training", "training", "now"])) for kind in middle]
    if not features.stops_early:
        faults.append(fault(chance.choice(common + of_node), "stop"))
    # A host that is launched again after the others have finished would wait for them.
    last = chance.choice(common + of_node + ([] if features.etcd else of_launch))
    faults.append(fault(last, "end" if last[0] == "rank" else chance.choice(["end", "save"])))
    plan = Plan(features, tuple(faults), seed)
    return _far_apart(plan, chance) if seed % 3 == 1 else plan


def _far_apart(plan, chance):
    """The plan with snapshots hundreds of steps apart, and with more events that are planned."""
    snapshots, checkpoints = chance.choice(
        [("every_steps=200", ""), ("every_steps=200", "every_steps=400"), ("", "every_s=6")]
    )
    features = replace(
        plan.features,
        far_apart=True,
        snapshots=snapshots,
        checkpoints=checkpoints,
        audit_steps=50 * plan.features.audit_steps,  # each audit takes a snapshot
    )
    planned = [Fault("launcher", "TERM")]
    if features.spares or features.elastic:
        planned.append(Fault("agent", "TERM"))
    faults = list(plan.faults)
    for fault in planned:
        faults.insert(chance.randint(1, 6), fault)
    later = [
        replace(fault, delay_s=round(chance.uniform(0, 4), 2))
        if fault.moment == "training"
        else fault
        for fault in faults
    ]
    return Plan(features, tuple(later), plan.seed)


def _draw_features(chance):
    def sometimes(probability):
        return chance.random() < probability

    nodes, node_ranks = chance.choice([(1, 2), (2, 1), (2, 1), (2, 1), (2, 2), (3, 1)])
    elastic, etcd = nodes > 1 and sometimes(0.3), nodes > 1 and sometimes(0.25)
    return Features(
        nodes=nodes,
        node_ranks=node_ranks,
        spares=int(sometimes(0.2 if elastic else 0.5)),
        elastic=elastic,
        etcd=etcd,
        fsdp=sometimes(0.5),
        update_steps=1 if elastic else chance.choice([1, 2]),
        workers=int(sometimes(0.2)),
        poison=sometimes(0.3),
        audit_steps=10 * sometimes(0.3),
        in_place=sometimes(0.5),
        lean=sometimes(0.3),
        parity=int(sometimes(0.8)),
        snapshots=chance.choice(["every_steps=3", "every_steps=7", "overhead_max=0.1"]),
        checkpoints=chance.choice(["", "every_steps=10", "every_steps=20", "every_s=1.5"]),
        patient=sometimes(0.5),
        stops_early=etcd or sometimes(0.4),
    )
