"""File utilities that all of ftrain's processes share.

Event loops leave file I/O to the threads of ``background.py``, because a shared file system may
stall for longer than a lease. Checkpoint files have their own code, in ``checkpoint/storage/``.

- ``atomic_file.py``: replaces a small file so that no reader sees it half written.
- ``background.py``: runs file I/O in threads.
- ``handoff.py``: files that save time for restarts, spares and replacement nodes.
- ``withheld.py``: keeps the user's texts out of the files that others can read.
- ``run_files.py``: creates a run directory, which Git ignores.
- ``paths.py``: refuses text that is not meant as a local path, such as a URI.
- ``strict_path.py``: looks up paths, and raises if the file system can't tell what is there.
- ``disk_faults.py``: makes a job's disk slow, full or failing, for ``recovery/injection/``.
"""
