# Scrapes `ftrain launch metrics.port=9464 ...`. List every host of a job as a target.
global:
  scrape_interval: 5s
  evaluation_interval: 15s
rule_files:
  - alerts.yml
# Prometheus only shows alerts. An Alertmanager sends them to a chat, a pager or an address.
alerting:
  alertmanagers:
    - static_configs:
        - targets: ["127.0.0.1:9093"]
scrape_configs:
  - job_name: ftrain
    static_configs:
      - targets: ["127.0.0.1:9464"]
