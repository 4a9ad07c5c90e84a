"""What must hold after every launch, whatever its test is about."""

import json
import re
import sysconfig
from dataclasses import dataclass

_TRACEBACK = re.compile(
    r"^(?P<prefix>.*?)Traceback \(most recent call last\):\n"
    r"(?P<frames>(?:(?P=prefix) .*\n)+)(?P=prefix)(?P<error>[\w.]+).*\n?"
    r"(?P<chained>.*\n.*(?:The above exception|During handling))?",
    re.MULTILINE,
)
_OURS = re.compile(r"/ftrain/(launch|runtime|recovery|snapshot|checkpoint|comms|configs)/")
FAILED_FEATURE = re.compile(r"the optional feature (\w+) has failed.*")
_BUGS = re.compile(
    "(Assertion|Attribute|Index|Key|Name|Type|UnboundLocal|Value|ZeroDivision|Buffer)Error"
)
ANY_CHECKS = "any"  # the test judges them itself
# As an expected verdict: exact if a step is repeated, else unchecked. After a kill at a snapshot,
# ftrain may go back one update for the check, unless that snapshot's checkpoint is published first.
EXACT_IF_REPEATED = "exact if repeated"
# For a kill after a step's last collective: a survivor may or may not end that step before it is
# stopped. Exact if a step is repeated, else restored.
EXACT_IF_ENDED = "exact if ended"
_WITHOUT_A_STEP = {EXACT_IF_REPEATED: "unchecked", EXACT_IF_ENDED: "restored"}
_INTERRUPTED = ("another failure came first", "the job ended first")
_INTERRUPTED += ("no repeated step was compared before the ranks ended",)


@dataclass
class Expected:
    """How a launch may differ from a healthy one."""

    # The restart check's verdicts: one for all incidents, or a list. None: see verdicts_for().
    checks: str | list[str] | None = None
    resume_differs: bool = False  # the check of a new launch finds a lost value
    update_steps: int = 1  # the Session's steps in one optimizer update
    # The tiers that the test breaks: snapshot, parity, checkpoint, upload; and "final" if the
    # launch may finish or stop with a checkpoint that lacks completed updates.
    lapses: tuple[str, ...] = ()
    tracebacks: bool = False  # the test crashes ftrain's own code
    failed_features: tuple[str, ...] = ()  # the optional features that it breaks
    cannot_restart: bool = False  # its state can't be restored, and ftrain says so


def rows(path):
    """The whole lines of JSON in a file; none if it is not there yet."""
    found = []
    for line in path.read_text(errors="replace").splitlines() if path.is_file() else ():
        try:
            found.append(json.loads(line))
        except ValueError:
            continue  # being written, or torn by a SIGKILL
    return found


def check_launch(run_dir, shown, expected, since_s=0.0):
    """Check the terminal's output, and what was logged from Unix time ``since_s`` on."""
    verdicts, repeated = [], []
    paths = sorted(run_dir.glob("**/events.jsonl"))  # a fleet has one for each group
    jobs = [[event for event in rows(path) if event.get("wall_s", 0) >= since_s] for path in paths]
    for events in jobs:
        others = (e for job in jobs if job is not events for e in job if e["kind"] == "published")
        saved_by_others = max((event["version"]["step"] for event in others), default=0)
        formations = {e["formation"]["epoch"]: e["formation"] for e in events if "formation" in e}
        failed = any(
            e["kind"] == "end" and e["data"]["exit_code"] not in (0, 75, 79) for e in events
        )
        lapses = (*expected.lapses, "final") if failed else expected.lapses
        for event in events:
            if event["kind"] == "lapse":
                tier = event["data"]["tier"]
                saved = tier == "final" and event["data"]["step"] <= saved_by_others
                assert saved or tier in lapses, f"unexpected: {event['text']}"
            elif event["kind"] == "cannot_restart":
                assert expected.cannot_restart, event["text"]
            elif event["kind"] == "resume":
                assert (event["check"] == "differs") == expected.resume_differs, event["text"]
            elif event["kind"] == "incident":
                verdicts.append(event["check"])
                repeated.append(event["steps_recomputed"])
                right = verdicts_for(event, formations, expected.update_steps)
                assert expected.checks is not None or event["check"] in right, event["text"]
    if (checks := expected.checks) not in (None, ANY_CHECKS):
        right = [checks] * len(verdicts) if isinstance(checks, str) else list(checks)
        for index, steps in enumerate(repeated[: len(right)]):
            if right[index] in _WITHOUT_A_STEP:
                right[index] = "exact" if steps else _WITHOUT_A_STEP[right[index]]
        assert verdicts == right, f"the restart check said {verdicts}, not {right}"
    logs = [log for log in run_dir.glob("**/stderr.log") if log.stat().st_mtime >= since_s]
    for text in (shown, *(log.read_text(errors="replace") for log in logs if log.is_file())):
        check_features(text, expected.failed_features)
        if not expected.tracebacks:
            assert not (found := our_tracebacks(text)), f"a traceback of ftrain's:\n{found[0]}"


def check_features(text, expected=()):
    """No optional feature has turned itself off."""
    for found in FAILED_FEATURE.finditer(text):
        assert found[1] in expected, found[0]


def verdicts_for(incident, formations, update_steps):
    """`exact`, unless the records show a situation that docs/reference/restart_check.md lists."""
    restore = incident["restore"]
    if not (restore["checks_values"] and incident["progress_known"]):
        return {"unchecked"}
    # A coordinator that starts during an incident may not count the step that the ranks repeat.
    names_a_step = re.search(r"(after|from) step \d+", incident["check_reason"])
    is_repeated = bool(incident["steps_recomputed"] or names_a_step)
    possible = {"restored", "unchecked", *["exact"] * is_repeated}
    if restore["version"] and (restore["epoch"] or restore["version"]["epoch"]) not in formations:
        return {*possible, "changed"}  # of an earlier launch, maybe with other options
    interrupted = any(why in incident["check_reason"] for why in _INTERRUPTED)
    before, after = (_ranks(formations.get(incident[key])) for key in ("epoch", "new_epoch"))
    if before and {size for *_, size in before} != {size for *_, size in after}:
        took_a_step = restore["version"] and "no step was left" not in incident["check_reason"]
        if not took_a_step:
            return {"unchecked"}
        repeated = _repeats_a_resized_step(incident, formations)
        return {"changed", *["unchecked"] * interrupted, *["exact"] * repeated}
    # The newest update's fingerprint may have been lost with the ranks.
    comparable = before & after and _comparable_steps(incident, formations) > update_steps
    if comparable:  # the ranks may have no fingerprints from before their own first step
        comparable = _restored_step(formations[incident["epoch"]]) <= _restored_step(incident)
    if comparable and not restore["unchecked"] and not interrupted:
        return {"exact"}
    return possible


def _repeats_a_resized_step(incident, formations):
    """Whether an interrupted restart of the incident has already trained with the new ranks."""
    after = _ranks(formations.get(incident["new_epoch"]))
    between = range(incident["epoch"] + 1, incident["new_epoch"])
    had_ranks = any(after & _ranks(formations.get(epoch)) for epoch in between)
    return had_ranks and incident["steps_recomputed"] > 0


def _comparable_steps(incident, formations):
    """How many repeated steps train in both runs, before the first that only one of them skips."""
    first = _restored_step(incident)
    end = first + incident["steps_recomputed"]
    if incident["new_epoch"] > incident["epoch"] + 1:  # each of its restarts has counted them
        end = min(end, incident["step"])
    before, after = _skipped(formations.get(incident["epoch"], {})), _skipped(incident)
    end = min([end, *(step for step in before ^ after if step >= first)])
    return len(set(range(first, end)) - after)


def _skipped(record):
    skips = record.get("restore", {}).get("skips", ())
    return {skip["step"] + offset for skip in skips for offset in range(skip["count"])}


def _restored_step(record):
    return (record.get("restore", {}).get("version") or {"step": 0})["step"]


def _ranks(formation):
    places = formation["places"] if formation else ()
    return {(one["node"], one["incarnation"], one["first_rank"], len(places)) for one in places}


def our_tracebacks(text):
    """Those of ftrain's own processes and threads, and of its bugs in a call from the script."""
    found = []
    for match in _TRACEBACK.finditer(text):
        files = [f for f in re.findall(r'File "(.*?)"', match["frames"]) if not _is_pythons(f)]
        ours = [bool(_OURS.search(file)) for file in files]
        is_bug = ours and (all(ours) or (ours[-1] and _BUGS.fullmatch(match["error"])))
        if is_bug and not match["chained"]:
            found.append(match[0])
    return found


def _is_pythons(file):
    in_library = file.startswith(("<frozen", sysconfig.get_path("stdlib")))
    return (in_library and "site-packages" not in file) or "/warm_start/" in file or "<str" in file
