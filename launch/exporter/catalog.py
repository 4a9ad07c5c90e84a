"""The name, type and help text of every metric."""

from __future__ import annotations

from collections.abc import Iterable

from prometheus_client import Metric

Sample = tuple[str, dict[str, str], float]  # name without the prefix, labels, value

PREFIX = "ftrain_"
# Names that end in _total are counters; the others are gauges.
HELP = {
    "run_info": "Always 1; the labels identify the run.",
    "exit_code": "The exit code of the launch; -1 while it runs.",
    "coordinator_up": "Whether the job's coordinator process is running.",
    "coordinator_restarts_total": "Restarts of the job's coordinator.",
    "job_phase": "1 for the phase that the job is in.",
    "node_info": "Always 1; the labels give the host of each node.",
    "spares": "Idle spares that could replace a node now.",
    "world_size": "Ranks of an elastic job now.",
    "resizes_total": "Changes of an elastic job's number of nodes.",
    "elapsed_seconds": "Time since the launch began.",
    "goodput_seconds": "Elapsed time that was not lost.",
    "lost_seconds": "Time lost, by cause.",
    "incidents_total": "Failures that the job recovered from, by root cause.",
    "gpu_errors_total": "CUDA errors in those failures, by rank and message.",
    "restores_total": "Recoveries, by the source of the restored state.",
    "restart_checks_total": "Recoveries and resumed launches, by the result of their check.",
    "failed_starts_total": "Starts that failed before every rank had completed a step.",
    "recomputed_steps_total": "Steps that were repeated after a restore.",
    "recovery_phase_seconds_total": "Time spent in each phase of recovery.",
    "verdicts_total": "Verdicts of diagnosis, by type of problem.",
    "notified_verdicts_total": "Those verdicts, without long waits that are too short to notify.",
    "learning_stopped": "1 while the loss scaler skips every update.",
    "numerics_decisions_total": "Decisions about failed steps, by action.",
    "spikes_total": "Spikes of the loss or the gradient norm.",
    "lost_samples": "Samples in the batches that this launch has decided to skip.",
    "stragglers": "Ranks and links that are slow now.",
    "rank_slow": "1 for each rank that is slow now.",
    "link_delay_seconds": "Delay of the slowest links in the newest probe; infinite if cut.",
    "link_probe_age_seconds": "Time since the newest link probe.",
    "quarantined_nodes": "Nodes that are in quarantine now.",
    "node_quarantined": "1 for each node that is in quarantine now.",
    "hardware_findings_total": "Findings about GPUs and network ports, by kind.",
    "hardware_finding": "1 for each device with a current finding of that kind.",
    "copy_step": "Step of the newest copy of the training state at each level.",
    "copy_age_seconds": "Time since that copy was completed, or since the launch if there is none.",
    "copy_interval_steps": "Steps between snapshots, and between those with parity.",
    "copy_interval_seconds": "The same intervals at the current step time.",
    "protection_overhead_ratio": "Share of the time that snapshots and parity take now.",
    "assumed_mtbf_seconds": "Time between failures that the intervals are chosen for.",
    "at_risk_steps": "Completed steps that the loss of a rank, a node or the job would cost now.",
    "at_risk_seconds": "The same steps at the current step time.",
    "lapsed": "Whether the tier is several of its intervals behind training.",
    "lapse_at_risk_steps": "Completed steps that a lapsed tier lacks; 0 without a lapse.",
    "lapses_total": "Lapses of protection, by tier.",
    "checkpoint_written_bytes_total": "Bytes that snapshot managers wrote to checkpoints.",
    "uploaded_bytes_total": "Bytes of checkpoints uploaded to the object store.",
    "upload_failures_total": "Failed requests to the object store.",
    "logged_value": "Newest scalar given to session.log on this host's lowest rank.",
    "logged_values_dropped_total": "Logged values left out because of the limits on names.",
    "rank_up": "Whether the rank's process is running.",
    "step": "Steps that the rank has completed.",
    "planned_steps": "The run's total_steps.",
    "step_duration_seconds": "Median duration of the rank's last 50 steps.",
    "snapshots_skipped_total": "Snapshots that the rank could not take.",
    "snapshot_wait_seconds_total": "Time that the rank's optimizer waited for snapshots.",
    "fleet_sent_bytes_total": "Bytes that the rank sent to other replica groups.",
    "fleet_coordinator_up": "Whether this launch's fleet coordinator process is running.",
    "fleet_groups": "Replica groups in the newest membership of this coordinator.",
    "fleet_groups_lost_total": "Replica groups that were removed after a failure.",
    "exporter_errors_total": "Failed attempts to read the run directory.",
}


def families(samples: Iterable[Sample]) -> list[Metric]:
    """Group samples by metric."""
    found: dict[str, Metric] = {}
    for name, labels, value in samples:
        if name not in found:
            kind = "counter" if name.endswith("_total") else "gauge"
            found[name] = Metric(PREFIX + name.removesuffix("_total"), HELP[name], kind)
        found[name].add_sample(PREFIX + name, labels, value)
    return list(found.values())
