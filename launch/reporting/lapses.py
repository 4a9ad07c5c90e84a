"""The messages about lapses of protection."""

from __future__ import annotations

from ftrain.comms.protocol.messages import Repair
from ftrain.launch.common.output.formatting import count_text
from ftrain.launch.reporting.schedule import duration_text
from ftrain.recovery.protocol.lapses import FINAL, Lapse, Tier

_REPAIRS = {
    Repair.RECONNECT: "reconnecting, and trying again",
    Repair.RESTART_MANAGER: "restarting the snapshot managers; the ranks and snapshots are kept",
    Repair.RANKS_WRITE: "the ranks write checkpoints themselves, and pause for each",
}


def lapse_text(lapse: Lapse) -> str:
    """One line for the beginning, a repair or the end of a lapse."""
    tier, saved = lapse.tier, lapse.saved_step
    work = count_text(lapse.at_risk_steps, "step")
    work += f" ({duration_text(lapse.at_risk_s)})" if lapse.at_risk_s else ""
    if tier == FINAL:
        found = f"the last checkpoint is of step {saved}" if saved else "there is no checkpoint"
        return f"training reached step {lapse.step}, but {found}: {work} not saved"
    if lapse.ended:
        return f"step {lapse.step}: the {tier} lapse has ended{lapse.cause and ': '}{lapse.cause}"
    if lapse.repair is not Repair.NONE:
        return f"step {lapse.step}: repairing the {tier} lapse: {_REPAIRS[lapse.repair]}"
    risk = "at risk" if tier == Tier.CHECKPOINT else "at risk unless another tier has them"
    text = f"step {lapse.step}: protection has lapsed: no {tier} since step {saved}; {work} {risk}"
    return f"{text}. The cause: {lapse.cause}" if lapse.cause else text
