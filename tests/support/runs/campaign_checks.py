"""What must hold after a fault campaign, besides the harness's checks of each launch."""

import json
import math
import re
import signal

import pytest
from campaign_losses import losses
from launching import rows

TIERS = ("snapshot", "parity", "checkpoint")
_TIMEOUTS = ("stopped", "gil", "stall")  # kinds of failure


def advances(campaign, tier):
    """The time and the step of each new copy in a tier."""
    if tier == "checkpoint":
        return [(one["wall_s"], one["version"]["step"]) for one in campaign.events("published")]
    found = []
    for sample in rows(campaign.run_dir / "protection.jsonl"):
        step = sample["snapshot_step" if tier == "snapshot" else "protected_step"]
        if step >= 0 and (not found or step != found[-1][1]):
            found.append((sample["wall_s"], step))
    return found


def open_lapses(campaign):
    """The lapses of the newest launch whose end has not been reported."""
    launch = campaign.events("launch")[-1]["launch"]
    since_s = min(one["wall_s"] for one in campaign.events("launch") if one["launch"] == launch)
    newest = {e["data"]["tier"]: e for e in campaign.events("lapse") if e["wall_s"] > since_s}
    return [e for tier, e in newest.items() if tier in TIERS and not e["data"].get("ended")]


def check_exit(campaign, launch, began_s):
    """A launch ends only for a reason, and with the documented code."""
    # With etcd, a host may join a job that is already stopping.
    faults = _faults(campaign, 0 if campaign.features.etcd else began_s)
    allowed = set()
    if campaign.ending_s < math.inf:
        allowed.add(0)
    if any(action == "TERM" for _, action in faults):
        allowed.add(75)
    if allowed and _may_lose_state(campaign):
        allowed.add(1)
    if ("launcher", "KILL") in faults:
        allowed.add(-signal.SIGKILL)
    assert launch.popen.returncode in allowed, f"exit code {launch.popen.returncode}, not {allowed}"


def _faults(campaign, since_s, until_s=math.inf):
    found = [one for one in campaign.injections if one.ended_s >= since_s]
    return [(one.target, one.action) for one in found if one.began_s <= until_s]


def _stalled_since(campaign, tier, wall_s):
    """A time before whatever has stopped the tier: two copies may have been under way then."""
    return [0, 0, 0, *(when for when, _ in advances(campaign, tier) if when < wall_s)][-3]


def _may_lose_state(campaign):
    """Whether the last save lacked room, or a node's memory."""
    faults = _faults(campaign, _stalled_since(campaign, "snapshot", math.inf))
    losses = {("disk", "FULL"), ("agent", "KILL"), ("launcher", "KILL")}
    if not campaign.features.patient:
        losses.add(("agent", "STOP"))
    return not losses.isdisjoint(faults)


def check_campaign(campaign, plain_weights):
    """``plain_weights(features, step)`` are those of plain PyTorch."""
    features = campaign.features
    path = max(campaign.folder.glob("weights-*"), key=lambda one: one.stat().st_mtime)
    last = int(path.stem.removeprefix("weights-"))
    # An elastic job sums float64 gradients in another order. One wrong batch would show as 1e-4.
    plain = pytest.approx(plain_weights(features, last), rel=0, abs=1e-10 * features.elastic)
    assert json.loads(path.read_text()) == plain, f"the weights differ at step {last}"
    assert campaign.saved_step == last, f"step {campaign.saved_step} of {last} is saved"
    for incident in campaign.events("incident"):
        _check_blame(campaign, incident)
        _check_duration(campaign, incident)
    for loss in losses(campaign) if features.far_apart else ():
        assert loss.resumed >= loss.oldest, f"{loss}, instead of {loss.oldest} or later"
    for audit in campaign.events("audit"):
        assert audit["data"]["outcome"] in ("equal", "refused"), audit["text"]
    for lapse in campaign.events("lapse"):
        tier, wall_s = lapse["data"]["tier"], lapse["wall_s"]
        if not lapse["data"].get("ended"):
            since_s = _stalled_since(campaign, "snapshot" if tier == "final" else tier, wall_s)
            assert _faults(campaign, since_s, wall_s), f"no fault explains: {lapse['text']}"


def _check_duration(campaign, incident):
    """An incident does not begin before the generation that it ends."""
    before = [one for one in campaign.events("phase") if one["data"]["epoch"] < incident["epoch"]]
    began_ns = max((one["monotonic_ns"] for one in before), default=0)
    assert incident["noticed_ns"] > began_ns, f"it took less time: {incident['text']}"


def _check_blame(campaign, incident):
    """An incident names only ranks and nodes to which something has happened."""
    features, text = campaign.features, incident["text"]
    formations = campaign.events("formation")
    earlier = [one["wall_s"] for one in formations if one["formation"]["epoch"] < incident["epoch"]]
    faults = [one for one in campaign.injections if one.began_s < incident["wall_s"]]
    recent = [one for one in faults if one.ended_s > max(earlier, default=0)]
    killed = {(one.rank, one.node) for one in recent if one.action == "KILL"}
    nodes = {one.node for one in faults if one.target in ("agent", "launcher")}
    for victims in re.findall(r"((?:rank \d+ \(node \d+\),? )+)died", incident["cause"]):
        for rank, node in re.findall(r"rank (\d+) \(node (\d+)", victims):
            assert (int(rank), int(node)) in killed, f"rank {rank}, node {node} is blamed: {text}"
    kinds = {"signal", "exception"}  # the latter is a survivor's lost connection
    if features.poison:
        kinds |= {"non_finite", "loss"}
    if any(one.target == "fork_server" for one in faults):
        kinds.add("fork")
    if features.patient:
        lost = {node for node, why in incident["nodes"] if "lost" in why}
        assert lost <= nodes, f"a healthy node is blamed: {text}"
    else:
        kinds.update(_TIMEOUTS)
    assert {one["kind"] for one in incident["failures"]} <= kinds, f"a wrong cause: {text}"
    assert " raised " not in incident["cause"], f"a survivor is blamed: {text}"
