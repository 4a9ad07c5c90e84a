"""What a rank shows the agent about its progress, and what it records about each step.

The agent reads the rank's telemetry page (``comms/monitoring/telemetry.py``) to detect hangs.

Signs of life:

- ``heartbeat.py``: the thread that shows that the rank is alive, and where its script is.
- ``collective_count.py``: counts the training's collectives, which all ranks must make alike.
- ``main_thread.py``: samples the main thread in every phase, for ``recovery/idleness.py``.
- ``frames.py``: reads the Python stack of another running thread, and tells what it waits for.
- ``unlisted_thread.py``: the kind of thread that these run in, which the script can't join.
- ``allow_idle.py``: lets a script declare a wait that would otherwise count as a hang.

Step records:

- ``records.py``: writes one JSON line for each step.
- ``record_batches.py``: writes them in batches, and keeps them in the agent's memory until then.
- ``late_records.py``: completes records with values from a GPU, without making the host wait.
- ``step_clock.py``: times each step, with CUDA events if there is a GPU.
- ``labels.py``: names ftrain's work for ``torch.profiler``.

Scripts without a Session:

- ``step_counter.py``: counts their optimizer steps.
- ``script_start.py``: finds the step at which such a script starts, after its own checkpoint.
"""
