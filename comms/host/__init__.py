"""This host's memory, processes and kernel interfaces.

- ``host_memory.py``: how much memory is free, on the NUMA nodes that ``numa.py`` chooses.
- ``numa.py``: which NUMA nodes hold the CPUs' memory, and which that of GPUs.
- ``process.py``: a process's parent, stop signals and priority.
- ``process_handle.py``: watches and signals one process, with or without pidfds.
- ``syscalls.py``: Linux calls that some builds of Python lack, such as ``memfd_create``.
- ``interpreter.py``: whether ftrain has been tested with this version of Python.
- ``kernel_files.py``: finds and reads files in ``/proc`` and ``/sys``.
- ``file_size_limit.py``: explains errors from ``ulimit -f``, which also limits memfds.
- ``source_files.py``: tells the user's source files from those of installed libraries.
"""
