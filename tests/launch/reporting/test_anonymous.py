"""``ftrain report --anonymous`` prints no text of the run directory."""

import msgspec
import pytest
from msgspec import inspect
from written_runs import ORIGIN_S, WrittenRun, hang

import ftrain
from ftrain.comms.errors import UsageError
from ftrain.comms.protocol.messages import FailureKind, RankFailure
from ftrain.launch.cli.report import report_command
from ftrain.launch.common.run_files import events as ev

MARKER = "secret"


def filled(kind):
    """A value of this type, with the marker in every text."""
    match kind:
        case inspect.StructType() | inspect.DataclassType():
            return {field.encode_name: filled(field.type) for field in kind.fields}
        case inspect.UnionType():
            return filled(next(one for one in kind.types if not isinstance(one, inspect.NoneType)))
        case inspect.TupleType():
            return list(map(filled, kind.item_types))
        case inspect.CollectionType():
            return [filled(kind.item_type)]
        case inspect.DictType():
            return {filled(kind.key_type): filled(kind.value_type)}
        case inspect.EnumType():
            return next(iter(kind.cls)).value
        case inspect.StrType() | inspect.AnyType():
            return MARKER
        case inspect.BoolType():
            return True
        case inspect.IntType() | inspect.FloatType():
            return 1
    raise AssertionError(kind)


def marked_run(path, capsys, watch):
    run = WrittenRun(path, capsys, name=MARKER)
    for number, (tag, record) in enumerate(ev.EVENT_TYPES.items()):
        fields = filled(inspect.type_info(record)) | {"kind": tag, "wall_s": ORIGIN_S + number}
        fields |= {"watch": watch}
        msgspec.convert(fields, record)
        run.append(ev.EVENTS_FILE, fields)
    run.append(ev.EVENTS_FILE, {"kind": MARKER, "text": MARKER, MARKER: MARKER})
    run.append("faults.jsonl", {"kind": "fault_begin", "id": MARKER, "fault": MARKER})
    return run


@pytest.mark.parametrize("watch", [False, True])
def test_no_text_of_any_event_is_printed(tmp_path, capsys, watch):
    run = marked_run(tmp_path / MARKER, capsys, watch)
    assert MARKER in run.report()
    report = run.report("--anonymous")
    assert MARKER not in report
    for name in ("verdicts", "their actions", "hardware findings", "restart checks"):
        assert f"{name}: " in report
        assert report.partition(f"{name}: ")[2].split()[1] == "other"
    assert ("false alarms: 1 other" in report) == watch


def test_neither_a_fleet_nor_the_default_run_is_named(tmp_path, capsys, monkeypatch):
    for group in ("group-0", f"group-{MARKER}"):
        run = marked_run(tmp_path / "ftrain-runs" / MARKER / group, capsys, watch=False)
        (run.path / "job.json").touch()
    monkeypatch.chdir(tmp_path)
    assert report_command(["--anonymous"]) == 0
    out, err = capsys.readouterr()
    assert "2 replica groups" in out
    assert MARKER not in out + err


def test_it_has_counts_times_versions_and_kinds(tmp_path, capsys):
    run = WrittenRun(tmp_path, capsys)
    run.launch(0)
    run.log(33, ev.VerdictEvent(syndrome="noncommunication_hang"))
    run.would_have(38, hang().ended(5))
    failure = RankFailure(1, FailureKind.SIGNAL, "SIGKILL", 0)
    run.log(60, ev.IncidentEvent(epoch=1, failures=(failure,), restart_s=4))
    run.end(100)
    lines = [line.strip() for line in run.report("--anonymous").splitlines()]
    assert lines[0].startswith("versions of this installation")
    assert f"ftrain {ftrain.__version__}, torch " in lines[0]
    assert set(lines) >= {
        "launch 1: exit code 0, only watched",
        "verdicts: 1 noncommunication_hang",
        "false alarms: 1 noncommunication_hang",
        "failed ranks: 1 signal",
        "time lost to hangs: 8.0 s in 1 hang",
        "time lost to restarts: 4.0 s",
    }


@pytest.mark.parametrize("flag", ["json", "html", "parquet", "trace", "tensorboard"])
def test_it_excludes_the_other_formats(tmp_path, capsys, flag):
    run = WrittenRun(tmp_path / "run", capsys)
    target = [] if flag == "json" else [str(tmp_path / "out")]
    with pytest.raises(UsageError, match=f"--anonymous can't be combined with --{flag}"):
        run.report("--anonymous", f"--{flag}", *target)
    assert not (tmp_path / "out").exists()
