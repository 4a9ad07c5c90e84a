"""Describes what a run trains, and decides which saved state belongs to which Session or trainer.

A directory's runs, and a program's trainers, share one count of steps (``RunState.step_offset``).
So the launcher's protocols see one job whose state changes its shape.  Messages subtract the
offset, which the telemetry page and each ``NodeReport`` carry.

Read ``rules.py`` first, then ``choice.py``.  Before a restore writes anything, it asks the
Session's ``Owner`` (``runtime/state/loading/owner.py``), and rank 0 chooses for all ranks: the
planned state, an earlier run's pinned checkpoint, or none.  A finished trainer that only restores
takes no snapshot, so the plan's state stays for the next one.  Before a run or trainer replaces
another's snapshot, ``observer.py`` has the coordinator write that as a checkpoint
(``Membership.keep_snapshot``), and pins it.

Deciding:

- ``rules.py``: the table that says which saved run a launch continues, without I/O.
- ``facts.py``: what the rules know of a launch and a saved run.
- ``choice.py``: applies the rules to a directory's records, on rank 0.
- ``new_runs.py``: how a run's last launch has ended, and which runs ``--new`` still continues.
- ``messages.py``: what the user is told.
- ``wording.py``: the differences in the user's words, for those lines and the run's history.

Carrying the choice out:

- ``ownership.py``: gives a Session or trainer its own saved state, or none.
- ``observer.py``: hands the directory over from one run or trainer to the next.
- ``new_values.py``: makes sure that a continued run has the script's new values.
- ``program.py``: the trainers that this process has run so far.
- ``records.py``: the records of all runs and trainers so far, which each snapshot holds.

Describing what is trained:

- ``reads.py``: notes the files and variables that the set-up reads, and the files that it writes.
- ``sources.py``: digests the user's own source files.
- ``inputs.py``: collects the arguments, files and variables, and compares them with a record's.
- ``weights.py``: fingerprints the initial weights, and notices whether the script loaded them.
- ``settings.py``: the few live values on which a refusal depends.
- ``script_values.py``: the script's seed, and a Session's output folder.
- ``place.py``: a trainer's place in the program: the loops around it, and its output folder.
- ``outputs.py``: what runs have left in their output folders, and the other files that they wrote.

Comparing that with a record:

- ``comparison.py``: compares this process with the saved records.
- ``changes.py``: builds an ``Identity``, and sorts its differences from a saved one by their kind.
- ``loads.py``: finds the changes that are meant for a trainer's own load, which is left out.
- ``differences.py``: compares settings, and excuses what follows a limit or the world size.
"""
