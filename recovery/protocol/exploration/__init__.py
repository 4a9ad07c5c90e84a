"""The analysis of ``ftrain explore``, which searches for faults that cause each other in a cycle.

The method follows CSnake (Qian, Tan and Zhang, arXiv 2509.26529). The analysis does no I/O;
``launch/exploration/`` runs the trials that it asks for.

- ``probes.py``: the faults that the search can inject, and their schedules.
- ``trace.py``: turns a run's logs into a list of faults.
- ``graph.py``: compares runs to find causal edges, and joins the edges into cycles.
- ``search.py``: chooses the next trial within the time budget.
- ``findings.py``: decides which cascades are confirmed, refuted or still candidates.
"""
