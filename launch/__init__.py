"""The ``ftrain`` command, the processes that it starts, and the reports on a run.

Each process role has a subpackage. Code that several roles need belongs in ``common/``, and
``LAUNCH_ROLES`` in ``tests/project/test_tidy.py`` says what each subpackage may import. Read
``supervisor/start.py`` first.

A job's processes:

- ``supervisor/``: ``ftrain launch`` itself, which has the terminal, signals and exit code.
- ``coordinator/``: decides the membership and restore plans of a job, or coordinates a fleet.
- ``agent/``: starts, watches and stops one node's ranks.
- ``worker/``: the fork server, and the start and end of the ranks that it forks.
- ``exporter/``: serves metrics to Prometheus.
- ``notify/``: sends notifications to a webhook or a command.
- ``command/``: runs inside a user's command under ``--attach``, and finds the job that it starts.
- ``common/``: code that several of these processes share.

Commands:

- ``cli/``: the command line and its subcommands.
- ``reporting/``: the run summary, ``ftrain status`` and ``ftrain report``.
- ``exploration/``: ``ftrain explore``.
- ``selftest/``: ``ftrain selftest``.

Under plain torchrun:

- ``rendezvous.py``: ``--rdzv-backend=ftrain``, which gives each restart a fresh store.
- ``torchrun_plugin.py``: the entry point through which torchrun finds that backend.
"""
