"""The file formats of ``ftrain report``.

Each format of a run's report reads ``RunHistory`` (``launch/reporting/history.py``), and has an
option in ``launch/cli/report.py``.

- ``page.py``: ``--html``, one self-contained page from ``page.html``, ``page.css`` and ``page.js``.
- ``charts.py``, ``heat_map.py``: that page's charts, and its heat maps of link delays.
- ``parquet.py``: ``--parquet``, tables with fixed schemas.
- ``tensorboard.py``: ``--tensorboard``, scalars for each step.
- ``trace.py``: ``--trace``, a timeline for Perfetto.
- ``exploration_page.py``: the page for ``ftrain explore``, from ``exploration.html``.
- ``causal_graph.py``: lays out that page's graph of causes and effects.
- ``output.py``: writes a file so that a failure leaves the previous one in place.
"""
