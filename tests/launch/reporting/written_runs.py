"""Run directories whose logs a test writes, event by event."""

import json

import msgspec

from ftrain.comms.protocol.messages import Formation, RestoreLevel, RestorePlan
from ftrain.launch.cli.report import report_command
from ftrain.launch.common.run_files import events as ev
from ftrain.recovery.protocol.would_have import Action, WouldHave

ORIGIN_S = 1_000_000.0
HANG = "noncommunication_hang"


def hang(**fields):
    usual = {"cause": HANG, "epoch": 1, "step": 20, "ranks": (1,), "waited_s": 3.0}
    return WouldHave(**{"action": Action.RESTART, "setting": "detection.hang_s"} | usual | fields)


class WrittenRun:
    """Times are seconds since the run began."""

    def __init__(self, path, capsys, name="test"):
        self.path = path
        self.capsys = capsys
        path.mkdir(parents=True, exist_ok=True)
        record = {"run_id": name, "script": f"{name}.py", "digest": "", "world_size": 2}
        (path / "run.json").write_text(json.dumps(record))

    def append(self, name, fields):
        with (self.path / name).open("a") as file:
            print(json.dumps(fields), file=file)

    def log(self, at_s, event):
        event = msgspec.structs.replace(event, wall_s=ORIGIN_S + at_s)
        self.append(ev.EVENTS_FILE, ev.event_fields(event))

    def launch(self, at_s, epoch=1, first_step=0, start_s=10, watch=True):
        self.log(at_s, ev.LaunchEvent(launch=str(at_s), command="train.py", watch=watch))
        self.form(at_s + 1, epoch)
        if start_s is not None:
            self.log(at_s + start_s, ev.RunningEvent(first_step=first_step))

    def form(self, at_s, epoch):
        formation = Formation(epoch, (), "", 0, RestorePlan(RestoreLevel.FRESH, None), restarts=0)
        self.log(at_s, ev.FormationEvent(formation=formation))

    def would_have(self, at_s, action):
        self.log(at_s, ev.WouldHaveEvent(data=action))

    def wait(self, at_s, waited_s, epoch=1):
        evidence = {"proven": False, "waited_s": waited_s}
        self.log(at_s, ev.VerdictEvent(syndrome=HANG, ranks=(0,), epoch=epoch, evidence=evidence))

    def samples(self, first_s, last_s, step):
        for at_s in range(first_s, last_s + 1):
            fields = {"step": step, "snapshot_step": -1, "protected_step": -1}
            self.append("protection.jsonl", {"kind": "p", "wall_s": ORIGIN_S + at_s} | fields)

    def end(self, at_s, code=0, **fields):
        self.log(at_s, ev.EndEvent(data=ev.EndData(code, **fields)))

    def report(self, *flags):
        assert report_command([str(self.path), *flags]) == 0
        return self.capsys.readouterr().out

    def lines(self):
        return [line.strip() for line in self.report().splitlines()]

    def job(self):
        return json.loads(self.report("--json"))["jobs"][0]

    def lost(self):
        return self.job()["watched"]["lost"]
