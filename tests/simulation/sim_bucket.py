"""An object store with a clock, and processes whose requests to it stall, fail or arrive late.

The store's client blocks, so each process is a thread. Only one runs at a time, and the seed
decides which.
"""

from __future__ import annotations

import hashlib
import heapq
import itertools
import threading
from collections import Counter

from ftrain.checkpoint.remote.backends.spacing import WriteSpacing
from ftrain.checkpoint.remote.place import Tagged
from ftrain.checkpoint.remote.protocol.limits import Limits
from ftrain.comms.errors import StoreUnreachableError

FAULTS = ("stall", "late request", "lost answer", "repeated request", "outage", "crash")


class Crash(BaseException):
    """Ends a process at a request."""


class Scheduler:
    """Runs processes and calls in the order of simulated time."""

    def __init__(self):
        self.now_s = 0.0
        self.error = None
        self._due = []
        self._order = itertools.count()
        self._paused = threading.Semaphore(0)

    def later(self, delay_s, call):
        heapq.heappush(self._due, (self.now_s + delay_s, next(self._order), call))

    def spawn(self, delay_s, process):
        def body():
            self._guarded(process)
            self._paused.release()

        self.later(delay_s, lambda: self._switch(threading.Thread(target=body, daemon=True).start))

    def sleep(self, delay_s):
        if self._due and self._due[0][0] <= self.now_s + delay_s:
            woken = threading.Event()
            self.later(delay_s, lambda: self._switch(woken.set))
            self._paused.release()
            woken.wait()
        else:
            self.now_s += delay_s
        if self.error:
            raise Crash

    def run(self):
        while self._due:
            self.now_s, _, call = heapq.heappop(self._due)
            self._guarded(call)
        if self.error:
            raise self.error

    def _switch(self, resume):
        resume()
        self._paused.acquire()

    def _guarded(self, call):
        try:
            call()
        except Crash:
            pass
        except Exception as error:  # raised by run(), once all threads have ended
            self.error = self.error or error


class Bucket:
    """The objects. ``changed`` gets the writer, the name and the previous object of each change."""

    def __init__(self, clock, changed):
        self.objects = {}
        self.delivered = Counter()
        self._clock = clock
        self._changed = changed

    def put(self, writer, name, content):
        before = self.objects.get(name)
        tag = hashlib.md5(content).hexdigest()  # as in S3
        self.objects[name] = Tagged(content, tag, self._clock.now_s)
        self._changed(writer, name, before)
        return tag

    def put_if(self, writer, name, content, tag):
        found = self.objects.get(name)
        return self.put(writer, name, content) if tag == (found and found.tag) else None

    def remove(self, writer, name):
        if before := self.objects.pop(name, None):
            self._changed(writer, name, before)


class PlainPlace:
    """``Place``'s interface to a :class:`Bucket`, without delays or faults."""

    name = "s3://bucket/run"
    limits = Limits()
    spacing = WriteSpacing()

    def __init__(self, bucket, writer=None):
        self._bucket = bucket
        self._writer = writer

    def request(self, action, *, writes=False):
        return action()

    def where(self, name):
        return f"{self.name}/{name}"

    def side_by_side(self, action, values):
        return list(map(action, values))

    def enforces_conditions(self):
        return True

    def sizes(self):
        objects = self._bucket.objects
        return self.request(lambda: {name: len(one.content) for name, one in objects.items()})

    def names_in(self, folder):
        inside = [name for name in self.sizes() if name.startswith(f"{folder}/")]
        return frozenset(name.removeprefix(f"{folder}/") for name in inside)

    def get_tagged(self, name):
        return self.request(lambda: self._bucket.objects.get(name))

    def get(self, name):
        found = self.get_tagged(name)
        return found and found.content

    def size(self, name):
        found = self.get_tagged(name)
        return found and len(found.content)

    def put(self, name, content):
        self.request(lambda: self._bucket.put(self._writer, name, content), writes=True)

    def put_if(self, name, content, tag):
        return self.request(
            lambda: self._bucket.put_if(self._writer, name, content, tag), writes=True
        )

    def remove(self, name):
        self.request(lambda: self._bucket.remove(self._writer, name), writes=True)

    def remove_folder(self, folder):
        for name in sorted(self.names_in(folder)):
            self.remove(f"{folder}/{name}")


class FaultyPlace(PlainPlace):
    """Each request has a fault with the probability ``rate``, and a write five times as often."""

    def __init__(self, bucket, writer, clock, random, rate):
        super().__init__(bucket, writer)
        self._clock = clock
        self._random = random
        self._rate = rate
        self._down_until_s = 0.0
        if rate and random.random() < 0.1:  # the process starts during an outage
            self._down_until_s = clock.now_s + random.uniform(0, 20)

    def request(self, action, *, writes=False):
        clock = self._clock
        fault = self._draw(writes)
        long_s = self._random.uniform(5, 150)
        clock.sleep(long_s if fault == "stall" else self._random.uniform(0, 0.1))
        if fault == "outage":
            self._down_until_s = clock.now_s + long_s
        if clock.now_s < self._down_until_s:
            raise StoreUnreachableError("an outage")
        if fault in ("late request", "crash"):
            clock.later(long_s, action)
            raise Crash if fault == "crash" else StoreUnreachableError(fault)
        result = action()
        if fault == "lost answer":
            raise StoreUnreachableError(fault)
        return action() if fault == "repeated request" else result

    def _draw(self, writes):
        if self._random.random() >= self._rate * (5 if writes else 1):
            return None
        kinds = FAULTS if writes else ("outage", "crash")
        fault = self._random.choice(("stall", "stall", *kinds))
        self._bucket.delivered[fault] += 1
        return fault
