"""Write the tables of reference/metrics.md: ``python docs/generate_metrics.py``."""

from __future__ import annotations

from pathlib import Path

from ftrain.launch.exporter.catalog import HELP, PREFIX

PAGE = Path(__file__).parent / "reference/metrics.md"
BEGIN = "<!-- Generated from launch/exporter/catalog.py by docs/generate_metrics.py. -->"
END = "<!-- End of the generated part. -->"

# The catalog has neither a metric's labels nor the host that exports it.
SERIES = {
    "On every host": """
        run_info{run_id,version} exit_code rank_up{rank} step{rank} planned_steps{rank}
        step_duration_seconds{rank} logged_value{name} logged_values_dropped_total
        copy_step{level} copy_age_seconds{level} copy_interval_steps{level}
        copy_interval_seconds{level} protection_overhead_ratio assumed_mtbf_seconds{failure}
        at_risk_steps{failure} at_risk_seconds{failure} snapshots_skipped_total{rank}
        snapshot_wait_seconds_total{rank} exporter_errors_total
    """,
    "On the coordinator's host": """
        elapsed_seconds goodput_seconds lost_seconds{cause} job_phase{phase} node_info{node,host}
        spares world_size resizes_total incidents_total{cause} gpu_errors_total{rank,error}
        restart_checks_total{outcome} restores_total{source} recovery_phase_seconds_total{phase}
        recomputed_steps_total failed_starts_total verdicts_total{syndrome}
        notified_verdicts_total{syndrome} stragglers{kind}
        rank_slow{rank} link_delay_seconds{sender,receiver} link_probe_age_seconds
        learning_stopped numerics_decisions_total{action} spikes_total lost_samples
        quarantined_nodes node_quarantined{node} hardware_findings_total{kind}
        hardware_finding{node,device,kind} lapsed{tier} lapse_at_risk_steps{tier}
        lapses_total{tier} coordinator_up coordinator_restarts_total
        checkpoint_written_bytes_total uploaded_bytes_total upload_failures_total
    """,
    "In a fleet": """
        fleet_sent_bytes_total{rank} fleet_groups fleet_groups_lost_total fleet_coordinator_up
    """,
}


def render() -> str:
    """The text of the page, with current tables between its markers."""
    unlisted = dict(HELP)
    lines = [BEGIN]
    for where, series in SERIES.items():
        lines += ["", f"| {where} | Meaning |", "|---|---|"]
        for one in series.split():
            meaning = unlisted.pop(one.partition("{")[0]).removesuffix(".")
            lines.append(f"| `{PREFIX}{one}` | {meaning} |")
    if unlisted:
        raise ValueError(f"add {', '.join(unlisted)} to SERIES in docs/generate_metrics.py")
    before, rest = PAGE.read_text().split(BEGIN)
    _, after = rest.split(END)
    return before + "\n".join([*lines, "", END]) + after


if __name__ == "__main__":
    PAGE.write_text(render())
