"""Members that all answer the coordinator, while a link between two of them is dead or slow.

``broken_link_job.py SCENARIO MEMBERS CONNECTIONS [TRIALS]``, with benchmarks/ on the path.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from statistics import median

import torch
from fleets import RUN, SECRET, Worker, coordinated, networked, networks_work

from ftrain.comms.errors import FleetLeftError
from ftrain.comms.fleet.collectives import all_reduce
from ftrain.comms.fleet.fleet import Fleet
from ftrain.comms.fleet.protocol.peers import Limits
from ftrain.comms.fleet.ring.rendezvous import RingSettings
from ftrain.comms.fleet.settings import FleetSettings

WAIT_S = 40.0
ELEMENTS = 1 << 19  # 4 MiB
ALL_ANSWER = {"silence_ticks": 200, "patient_ticks": 200}  # on a busy machine, they do so late


def add_up(pipe, coordinator, member, host, connections):
    """Whenever asked: a sum with one bit for each member that is in it, or why there is none."""
    torch.set_num_threads(1)
    ring = RingSettings(share_memory=False, connections=connections)
    settings = FleetSettings(ring=ring, report_s=0.3)
    fleet = Fleet(coordinator, RUN, SECRET, member, 1, bind=host, settings=settings)
    fleet.wait_for_view(WAIT_S)
    while True:
        time.sleep(pipe.recv())
        bits = torch.full((ELEMENTS,), 1 << member)
        try:
            handle = all_reduce(fleet, bits)
            handle.wait()
            assert bits.min() == bits.max()
            pipe.send((int(bits[0]), handle.members))
        except FleetLeftError as error:
            pipe.send((str(error), ()))


class Members:
    """A fleet in network namespaces."""

    def __init__(self, network, coordinator, workers):
        self.network, self.coordinator, self.workers = network, coordinator, workers
        self.everybody, self.ring, self.lines = (1 << len(workers)) - 1, (), []

    def sums(self, late=None, meanwhile=lambda: None):
        for number, worker in enumerate(self.workers):
            worker.pipe.send(0.8 * (number == late))
        meanwhile()
        assert all(worker.pipe.poll(WAIT_S) for worker in self.workers), "the fleet hangs"
        found = [worker.pipe.recv() for worker in self.workers]
        self.ring = found[0][1]
        while self.coordinator.worker.pipe.poll():
            self.lines.append(self.coordinator.worker.pipe.recv()[1])
        return [bits for bits, _ in found]

    def all_add_up(self, **options):
        assert self.sums(**options) == [self.everybody] * len(self.workers), self.lines

    def add_up_until(self, text):
        """Returns the longest time that a sum took."""
        end_s, longest_s = time.monotonic() + WAIT_S, 0.0
        while not any(text in line for line in self.lines):
            began_s = time.monotonic()
            assert began_s < end_s, (text, self.lines)
            self.all_add_up()
            longest_s = max(longest_s, time.monotonic() - began_s)
            time.sleep(0.05)
        print(next(line for line in self.lines if text in line))
        self.seen, self.lines = self.lines, []
        return longest_s

    def limit(self, number, rate):
        """Limit what a member sends."""
        tc = ["tc", "-n", self.network.names[number], "qdisc", "replace", "dev", "eth0", "root"]
        tbf = ["tbf", "rate", rate, "burst", "128kb", "latency", "50ms"]
        subprocess.run([*tc, *tbf], check=True)


@contextmanager
def fleet_of(count, connections, limits):
    with ExitStack() as undo:
        network = undo.enter_context(networked(count + 1))
        where = network.hosts[count], network.names[count]
        leader = undo.enter_context(coordinated(*where, members_expected=count, limits=limits))
        workers = []
        for number in range(count):
            own = number, network.hosts[number], connections
            workers.append(Worker(add_up, leader.address, *own, space=network.names[number]))
            undo.callback(workers[-1].kill)
        members = Members(network, leader, workers)
        members.all_add_up()
        yield members


def evict(count, connections):
    """With two or three members, every ring has the dead link."""
    with fleet_of(count, connections, Limits(**ALL_ANSWER)) as members:
        members.network.part(count - 2, count - 1)
        began_s = time.monotonic()
        found = members.sums()
        print(f"they went on after {time.monotonic() - began_s:.1f} s")
        assert f"can't connect with replica group {count - 2}" in found.pop()
        assert found == [members.everybody >> 1] * (count - 1)


def reroute(count, connections, trials=1):
    """Each trial cuts the next link of the ring; every second one does so during a sum."""
    pauses_s = []
    with fleet_of(count, connections, Limits(retry_ticks=10, **ALL_ANSWER)) as members:
        home = members.ring
        for trial in range(trials):
            sender, receiver = (trial + 1) % count, (trial + 2) % count
            if trial % 2:  # at this rate the sum outlasts the commands that cut the link
                members.limit(sender, "200mbit")

            def cut(link=(sender, receiver), during=trial % 2):
                members.network.part(*link)
                if during:
                    members.limit(link[0], "100gbit")
                pauses_s.append(-time.monotonic())

            if trial % 2:
                members.all_add_up(meanwhile=cut)
            else:
                cut()
                members.all_add_up()
            pauses_s[-1] += time.monotonic()
            link = f"the link from replica group {sender} to {receiver}"
            members.add_up_until(f"{link} is dead")
            assert 1 < abs(members.ring.index(sender) - members.ring.index(receiver)) < count - 1
            members.network.part()
            longest_s = members.add_up_until(f"{link} works again")
            end_s = time.monotonic() + WAIT_S
            while members.ring != home:  # a pause can make the ring avoid another link for a while
                assert time.monotonic() < end_s, (members.ring, members.lines)
                members.all_add_up()
            print(f"paused for {pauses_s[-1]:.2f} s; longest sum on the way back {longest_s:.2f} s")
    print(f"pause: median {median(pauses_s):.2f} s, {min(pauses_s):.2f} to {max(pauses_s):.2f} s")


def run_before_other_tests():
    """A member that is starved of CPU acknowledges late, and the link into it is then slow."""
    with suppress(OSError):  # not every container allows it
        os.nice(-15)
        os.setsid()  # Linux may share the cores among sessions first, by a priority of their own
        Path("/proc/self/autogroup").write_text("-15")


def slow(count, connections, trials=4):
    """A member that is late, or is stopped in the middle of sums, has no slow link."""
    run_before_other_tests()
    with fleet_of(count, connections, Limits(silence_ticks=200, link_ticks=200)) as members:

        def stop():
            time.sleep(0.005)
            members.workers[1].signal(signal.SIGSTOP)
            time.sleep(0.8)  # several reports; a delayed acknowledgement is a small share of it
            members.workers[1].signal(signal.SIGCONT)

        for options in ({"late": 1}, {"meanwhile": stop}):
            for _ in range(trials):
                members.all_add_up(**options)
        assert not [line for line in members.lines if "link" in line], members.lines
        members.limit(1, "80mbit")
        members.add_up_until("slower")
        (named,) = [line for line in members.seen if "link" in line]
        assert named.startswith("the link from replica group 1 to 2 is")
        members.limit(1, "100gbit")
        members.add_up_until("is no longer slow")


if __name__ == "__main__":
    if why := networks_work():
        sys.exit(f"no network namespaces here: {why}")
    {"evict": evict, "reroute": reroute, "slow": slow}[sys.argv[1]](*map(int, sys.argv[2:]))
