# The site's settings, in MkDocs's format; see build_site.py. Its pages load nothing from other hosts.
site_name: ftrain
site_description: Fault-tolerant distributed training for PyTorch
extra_css: [site.css]

theme:
  font: false
  features: [navigation.tabs, navigation.sections, navigation.footer, content.code.copy, search.highlight]

plugins:
  - search:
      separator: '[\s\-,:=()\[\]"/]+|\.(?!\d)' # not at an underscore, so that a key is one word

markdown_extensions:
  - pymdownx.highlight:
      pygments_lang_class: true
  - pymdownx.superfences
  - tables
  - toc:
      permalink: true
      toc_depth: 3

nav:
  - Home:
      - Contents: README.md
      - Overview: repository/README.md
  - Guide:
      - Installation: guide/installation.md
      - Tutorial: guide/tutorial.md
      - How it works: guide/how_it_works.md
      - Your trainer: guide/your_trainer.md
      - Your own loop: guide/your_loop.md
      - A GPU job with FSDP2: guide/gpu_job.md
      - Clusters: guide/clusters.md
      - Adopting ftrain on a cluster: guide/adopting.md
      - Checkpoints: guide/checkpoints.md
      - Rented and spot machines: guide/spot_machines.md
      - When something fails: guide/failures.md
      - Training across sites: guide/across_sites.md
  - Reference:
      - General:
          - When ftrain pays: reference/when_it_pays.md
          - Configuration: reference/configuration.md
          - Command line: reference/cli.md
          - API: reference/api.md
          - Support matrix: reference/support.md
          - Known limits: reference/limits.md
          - Troubleshooting: reference/troubleshooting.md
          - Benchmarks: reference/benchmarks.md
          - Upgrading: reference/upgrading.md
      - Formats:
          - Checkpoint format: reference/checkpoint_format.md
          - Run directory: reference/run_directory.md
      - Scripts:
          - Session: reference/session.md
          - Saved state: reference/state.md
          - Data: reference/data.md
          - Exact resumption: reference/restart_check.md
          - Own checkpoints: reference/own_checkpoints.md
          - Slow set-up: reference/slow_setup.md
          - Pipelines: reference/pipelines.md
          - What ftrain wraps: reference/patches.md
      - Frameworks:
          - Trainers: reference/frameworks.md
          - DeepSpeed: reference/deepspeed.md
          - Megatron: reference/megatron.md
          - Trackers: reference/trackers.md
          - Adapters: reference/adapters.md
      - Jobs:
          - Launching: reference/launching.md
          - Only watching: reference/watching.md
          - Experiments: reference/experiments.md
          - Names that decide: reference/names.md
          - GPUs: reference/gpus.md
          - Hosts and schedulers: reference/clusters.md
          - Elastic jobs: reference/elastic.md
          - Spot machines: reference/spot.md
      - Saving:
          - Intervals: reference/overhead.md
          - Parity: reference/parity.md
          - Host memory: reference/memory.md
          - Checkpoint rules: reference/checkpoints.md
          - Object stores: reference/object_store.md
          - Lapses: reference/lapses.md
      - Failures:
          - Fault handling: reference/fault_handling.md
          - Recovering in place: reference/in_place.md
          - Diagnosis: reference/diagnosis.md
          - Bad numbers: reference/numerics.md
          - Quarantine: reference/quarantine.md
          - Fault injection: reference/faults.md
          - Cascades: reference/explore.md
      - Monitoring:
          - Reports: reference/reports.md
          - Metrics: reference/metrics.md
          - Notifications: reference/notifications.md
      - Several sites:
          - Replica groups: reference/replica_groups.md
          - Connecting sites: reference/sites.md
          - Security: reference/security.md
          - DiLoCo: reference/diloco.md
          - Fleet collectives: reference/fleet.md
  - Design:
      - Recovery: design/recovery.md
      - Snapshots: design/snapshots.md
      - Checkpoints: design/checkpoints.md
      - Diagnosis: design/diagnosis.md
      - Fleets: design/fleet.md
      - Tour of the code: repository/ARCHITECTURE.md
      - Contributing: repository/CONTRIBUTING.md
