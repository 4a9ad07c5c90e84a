"""Describes what a run trains, and decides which saved state belongs to which Session or trainer.

A program's trainers share one run, whose steps count on (``RunState.step_offset``).  So the
launcher's protocols see one job whose state changes its shape.  Only the progress line, the summary
and ``ftrain status`` subtract the offset, which the telemetry page and each ``NodeReport`` carry.

Read ``ownership.py`` first.  Before a restore writes anything, it asks the Session's ``Owner``
(``runtime/state/owner.py``), and rank 0 chooses for all ranks: the planned state, the trainer's own
pinned checkpoint, or none.  A finished trainer that only restores takes no snapshot, so the plan's
state stays for the next one.  Before a trainer replaces another's snapshot, ``observer.py`` has the
coordinator write that as a checkpoint (``Membership.keep_snapshot``), and pins it.

Choosing the state:

- ``ownership.py``: gives a Session or trainer its own saved state, or none.
- ``observer.py``: hands the run over from one trainer to the next.
- ``program.py``: the trainers that this process has run so far.
- ``new_runs.py``: the runs that a launch with ``--new`` still continues.
- ``records.py``: the records of all trainers so far, which each snapshot holds.

Describing what is trained:

- ``description.py``: turns live values into a *description*, a short text for each name.
- ``set_up.py``: describes what the script has set up, and the values that its loop reads.
- ``source.py``: describes the script's code, without its logging.
- ``weights.py``: fingerprints the initial weights, and notices whether the script loaded them.
- ``place.py``: a trainer's place in the program: the loops around it, and its output folder.
- ``outputs.py``: what finished trainers have left in their output folders.
- ``harmless.py``: the only names that are left out, because they can't affect training.

Comparing that with a record:

- ``comparison.py``: compares this process with the saved records, and names what differs.
- ``changes.py``: builds a trainer's ``Identity``, and lists its changes from a saved one.
- ``differences.py``: compares descriptions, and excuses what follows a limit or the world size.
- ``rules.py``: judges the differences, without I/O.
- ``messages.py``: what the user is told about them.
"""
