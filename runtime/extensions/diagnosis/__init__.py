"""What a rank records for job-wide diagnosis: its collectives, step times and digests.

This is the part of C4 that lives in the collective library.  ``recovery/protocol/diagnosis/`` has
the rules that judge the records, and its map has C4's terms, the rest of a diagnosis, and what
happens when a process dies during one.  The design page is ``docs/design/diagnosis.md``.  Read
``telemetry.py`` first.

The rank writes its records into the tables of its *telemetry page*, which is memory that it shares
with its agent (``comms/monitoring/rank_tables.py``).  So the agent can still read what a rank wrote
before it stopped or died.  The flight recorder's evidence gets there only after a standstill, and
only if the rank's heartbeat thread still runs.

In a *timed step*, ftrain measures the waits for collectives, and ``sampling.py`` chooses those
steps.  A *kernel* is a Python function that we register on one of torch's ``c10d`` operators.  The
*host* is the rank's CPU side, and a *mark* is a CUDA event that shows how far the GPU has followed
it.

Where the flight recorder shows enough, as ``recording.py`` decides, most collectives run without
any of our code:

1. The script calls a collective, and torch's flight recorder notes it.
2. If the rank then stands still, the heartbeat thread reads the recorder and the training thread's
   stack (``stall_evidence.py``), and writes each group's counts and pending collective to the page.

Otherwise ftrain records every collective itself, as it always does with sends and receives:

1. torch's dispatcher calls our kernel (``hooks.py``, through ``wrapper.py``).
2. Before the backend gets the call, ``recorder.py`` gives it the next number in its group.  On the
   CPU, it writes the operation to the page at once.  On a GPU, the call is put between two marks.
3. More hooks see the script wait for the operation, and ``step_timer.py`` charges that time to
   waiting.
4. The heartbeat thread polls ``recorder.py``, which asks gloo what has completed.  For a GPU,
   ``gpu_operations.py`` tells from the marks which operation the GPU is waiting in.  The page is
   updated with both.

Either way, the agent reads the page at each of its polls, and reports a stalled rank's records to
the coordinator (``launch/agent/rank_monitor.py``).

Connection to the steps:

- ``observer.py``: passes a Session's steps and phases to ``telemetry.py``.
- ``without_session.py``: does the same from the process group and the optimizer of any script.
- ``telemetry.py``: owns everything that records, and decides when hooks are installed.

Collectives:

- ``hooks.py``, ``wrapper.py``: intercept and time collectives and the waits for them.
- ``recorder.py``: records each collective from its enqueue to its completion.
- ``stall_evidence.py``: once the rank stalls, reports its incomplete collectives.
- ``flight_recorder.py``: reads torch's flight recorder for that.
- ``recording.py``: chooses between that and ``recorder.py``, and says what the latter costs.
- ``counted_groups.py``: uses sequence numbers where the flight recorder's entries can't be read.
- ``gpu_progress.py``: follows how far the GPU has come, by CUDA events that a thread only queries.
- ``gpu_operations.py``: tells from those events which collective the GPU waits in.
- ``graph_captures.py``: notices collectives in CUDA graphs, whose replays nothing records.

Step times:

- ``sampling.py``: chooses the steps that are timed.
- ``step_timer.py``: splits a step into data loading, compute, waiting and the rest.
- ``all_to_all.py``: measures the work that other ranks have routed to this one.

Comparing replicas:

- ``replicas.py``: which ranks can be compared, and the digests of their parameters.
- ``digest_schedule.py``: chooses the steps at which they are compared.
"""
