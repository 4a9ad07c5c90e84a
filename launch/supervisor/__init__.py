"""The ``ftrain launch`` process, which starts, watches and restarts coordinators and agents.

Read ``start.py`` first, then ``job.py``. The supervisor owns the terminal, the signals and the exit
code, and makes no decisions about training. Each host has one, and node 0's also runs the
coordinator. With ``store=etcd`` every host runs a coordinator, and they elect a leader
(``launch/coordinator/election.py``). Each replica group is a complete job, and ``fleet.py`` starts
the groups and a fleet coordinator with the same process supervision that a job uses.

Starting:

- ``start.py``: validates the request, opens the run directory and starts the supervisor.
- ``options.py``: parses the command line.
- ``torchrun_options.py``: translates torchrun's options and variables to configuration keys.
- ``own_directory.py``: chooses the run directory, and another one if the default is in use.
- ``cores.py``: warns of a launch that has fewer cores than ranks.
- ``shared_gpu.py``: decides whether the ranks share a GPU, and says so.
- ``scratch.py``: prepares test launches that leave the user's real run alone.

Supervising:

- ``job.py``: runs a job's coordinator and this host's agents, and prints their events.
- ``watching.py``: does that under ``preset=watch``, where only the ranks' end ends the launch.
- ``fleet.py``: runs the replica groups and their coordinator.
- ``fleet_network.py``: opens a fleet's shared port, and warns about what is exposed.
- ``processes.py``: starts processes, checks their heartbeats, restarts them and cleans up.
- ``subreaper.py``: ensures that all of the supervisor's descendants belong to the job.
- ``metrics.py``: holds the metrics port, and keeps the exporter running.
- ``notifying.py``: starts the notification sender, and decides which host reports the end.
- ``host_status.py``: keeps rewriting this host's status file, for ``ftrain status``.
- ``user_commands.py``: obeys and answers ``ftrain save`` and ``ftrain stop``.
- ``waits.py``: shows what the job and this host wait for.

Spot machines:

- ``metadata_client.py``: makes HTTP requests to a cloud's metadata service.
- ``cloud_services.py``: reads the notices of EC2, Google and Azure.
- ``notice_watch.py``: polls for them, and decides when to act.

Several hosts:

- ``rendezvous.py``: finds this host's node rank and the run id.
- ``etcd_rendezvous.py``: does the same with ``store=etcd``.
- ``secret_file.py``: shares the job secret through the run directory.
- ``first_download.py``: downloads the newest checkpoint, or chooses direct uploads.
- ``remote_prefix.py``: owns ``checkpoint.remote`` during the download and the last upload.
- ``host_bucket.py``: checks this host's key, and finds the step there without a coordinator.
- ``remote_records.py``: downloads the run's records before the job, and uploads them after it.
- ``transfer_help.py``: does this host's part of a download or upload that another host leads.
- ``scheduler_job.py``: makes a host that starts after the run's end exit with the recorded code.

Commands under ``--attach``, whose own side is in ``launch/command/``:

- ``programs.py``: decides whether the command line names the ranks' program or a command.
- ``command.py``: runs the command once, beside the job.
- ``found_job.py``: turns the job that the command was about to start into a launch.
- ``without_attach.py``: the command that runs the same job without that option.
"""
