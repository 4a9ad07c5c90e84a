"""The fork server, and the processes that it forks: ranks and their TCPStores.

Read ``fork_server.py`` first, then ``rank_main.py``. The server forks twice, so ranks become the
agent's children and survive the server. It imports a script's libraries beforehand where that is
safe. Ranks record what they import later, and the agents send that to their servers. The agent's
side is ``launch/agent/fork_server_client.py``, and a rank enters the runtime through
``runtime/entry.py``.

The fork server:

- ``fork_server.py``: imports torch once, then forks ranks on request.
- ``messages.py``: the messages between an agent and its server.
- ``tcp_store.py``: the process that serves one generation's TCPStore.

Importing ahead of the script:

- ``preloader.py``: runs imports in the server.
- ``import_checks.py``: checks that an import has the same result there as in each rank.
- ``import_recorder.py``: records the imports that a process executes.
- ``late_imports.py``: passes the ranks' later imports to every node's server.

In a rank:

- ``rank_main.py``: sets up a forked rank, runs the script and reports its error.
- ``seeding.py``: seeds the generators from the run's seed, so that the set-up repeats exactly.
- ``program.py``: runs a script or a module as ``__main__``.
- ``execute.py``: runs another program instead, for ``--no-python``.
- ``agent_link.py``: the connection through which a rank parks and gets its next generation.
- ``warm_up.py``: drives a warm spare's runs (``runtime/extensions/fast_restart/warm_up/``).
- ``launcher_guard.py``: refuses other launchers under ``--attach``, until a trainer is attached.
- ``refused_steps.py``: ends a rank before its first step if a host can't upload checkpoints.
- ``start_errors.py``: recognizes errors in arguments and imports, which restarts rarely fix.
- ``debugger.py``: gives pdb the launch's terminal.
- ``update_probe.py``: a rank's part of the conformance test for adapters.
- ``shutdown.py``: ends a rank as Python ends a script.
- ``finalization.py``: finalizes the interpreter after a script that has ended well.
"""
