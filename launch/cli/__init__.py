"""The ``ftrain`` command and its subcommands.

``commands.py`` imports a subcommand only when it runs. ``ftrain launch`` is in
``launch/supervisor/``, and ``ftrain status`` in ``launch/reporting/``.

- ``commands.py``: the entry point, which chooses the subcommand.
- ``newest_run.py``: finds the run when a command is given no run directory, and refuses a URI.
- ``durations.py``: parses an option's time, such as ``10m``.

Before a run:

- ``init.py``: ``ftrain init`` copies starter files from the installed examples.
- ``doctor.py``: ``ftrain doctor`` checks the machine and a script.
- ``selftest.py``: the arguments and output of ``ftrain selftest`` (``launch/selftest/``).
- ``check_site.py``: ``ftrain check-site`` tests the network between two sites.
- ``site_estimates.py``: estimates a fleet's transfer times from that test.
- ``notify.py``: ``ftrain notify`` sends a test notification.

During a run:

- ``save_and_stop.py``: ``ftrain save`` and ``ftrain stop``.
- ``clear_host.py``: ``ftrain clear-host`` has a run forget a bad host.

Testing recovery:

- ``verify.py``: ``ftrain verify`` checks that a script resumes exactly.
- ``conformance.py``: the conformance test for adapters.
- ``inject.py``: ``ftrain inject`` injects one fault into a running job or fleet.
- ``explore.py``: the arguments and output of ``ftrain explore`` (``launch/exploration/``).

Examining a run:

- ``report.py``: the arguments of ``ftrain report`` (``launch/reporting/``).
- ``diagnose.py``: ``ftrain diagnose`` replays the diagnosis rules on recorded telemetry.

``ftrain checkpoints``:

- ``checkpoints.py``: the arguments of all of its actions.
- ``inspection.py``: ``list``, ``show`` and ``verify``.
- ``prune.py``: ``prune`` deletes checkpoints by the retention rules.
- ``rollback.py``: ``rollback`` makes the next launch resume from an earlier checkpoint.
- ``transfer.py``: ``export`` and ``import``; the formats are in ``runtime/integrations/interop/``.
- ``exported_run.py``: what ``export`` says about the run that it has written, and the other runs.
"""

from ftrain.launch.cli.commands import main

__all__ = ["main"]
