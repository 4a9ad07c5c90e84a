"""The run summary, incident records, ``ftrain status`` and ``ftrain report``.

Read ``summary.py`` first. Its ``RunSummary`` aggregates the typed events of
``launch/common/run_files/events.py`` for both commands. The log drops old events, so recovery keeps
its own state (``launch/coordinator/state.py``). A process id means something only on its own host.
So each supervisor keeps rewriting a status file (``launch/supervisor/host_status.py``), and
``hosts.py`` tells from those files and the log what is alive, or that this is unknown.

Recording and summarizing:

- ``summary.py``: the summary of a run, built from its events.
- ``incidents.py``: describes incidents, failed starts and tracebacks.
- ``pauses.py``: divides the time that an incident cost into its parts.
- ``injected.py``: finds the injected fault behind an incident or a verdict.
- ``diagnosis.py``: summarizes verdicts, stragglers, link delays and quarantined nodes.
- ``lapses.py``: words the messages about lapses of protection.
- ``schedule.py``: decides when and how the user is told the snapshot and parity intervals.
- ``protection.py``: ``protection.jsonl``, samples of how far snapshots and parity lag.
- ``trainers.py``: assigns a run's steps to its program's trainers.
- ``follow.py``: reads an event log while it grows.

``ftrain status``:

- ``status.py``: the state of a run, read without contacting its processes.
- ``bucket_status.py``: the state of a run, from its object store alone.
- ``watch.py``: ``--watch``, which refreshes the status until the run ends.
- ``hosts.py``: which hosts are alive, and how their launches ended.
- ``local_nodes.py``: the job's processes on this host.
- ``risk.py``: the current intervals, and how much training a failure would cost now.
- ``rounds.py``: what each DiLoCo group contributes.

``ftrain report``:

- ``report.py``: prints the summary of a run or a fleet.
- ``history.py``: ``RunHistory``, the contents of the logs in the form that all formats share.
- ``steps.py``: merges the ranks' step logs into one series.
- ``timeline.py``: what the job and each rank did over time.
- ``watched/``: what the launches of ``preset=watch`` say about turning ftrain on.
- ``anonymous.py``: ``--anonymous``, a report without any text of the user's.
- ``exploration.py``: the result of ``ftrain explore``, as a file and as text.
- ``export/``: HTML, Parquet, TensorBoard and trace files.
"""
