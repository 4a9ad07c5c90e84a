"""The optional exporter process, which serves a run's metrics to Prometheus.

The supervisor owns the port and keeps the process running (``launch/supervisor/metrics.py``).

- ``server.py``: the entry point and HTTP server.
- ``catalog.py``: each metric's name, type and help text.
- ``collector.py``: computes the metrics from the run's logs and telemetry pages.
"""
