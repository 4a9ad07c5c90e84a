"""The coordinator processes: one for a job, and one for a fleet of replica groups.

Read ``job_coordinator.py`` first.  It passes the nodes' reports to the membership machine
(``recovery/protocol/membership/``), and calls the hooks of the features, which do everything else.

A job's loop:

- ``job_coordinator.py``: the process, its connections, and the machine's inputs and outputs.
- ``features/``: one module for each thing that the coordinator does besides its loop.
- ``machine.py``, ``steering.py``: build the membership machine from the job's settings.
- ``agent_channels.py``: the connections to the agents.
- ``admission.py``, ``host_registry.py``: answer the hosts that ask to join, and assign node ranks.

What survives the process:

- ``state.py``: lists the state files, and says which are synced and which may be damaged.
- ``state_store.py``: reads and writes all of them, and their copy in etcd.
- ``job_state.py``: the order in which the coordinator loads and saves its state.
- ``observations.py``: the facts from events that decisions need, since the log drops old events.
- ``observation_tracker.py``: updates those facts with each event, and has them stored.
- ``ownership.py``: the claims on the run directory and the checkpoint directory.

What the features use:

- ``job_log.py``, ``notifier.py``: write events, and send notices to the supervisors.
- ``repeats.py``: shows a warning once, although several nodes send it.
- ``nodes.py``: adds host names to messages, since the protocols know nodes only by number.
- ``own_steps.py``: makes messages count in a run's own steps, since the protocols know stored ones.
- ``checkpoints.py``: access to the checkpoint directory.
- ``record_relay.py``: exchanges the run's records with the agents.
- ``upload_dispatch.py``: divides an upload among the nodes.
- ``store_requests.py``: asks an agent to open a generation's TCPStore.
- ``checked_incidents.py``: holds an incident's record back until the restart check has a result.
- ``last_line.py``: words how a launch has ended.
- ``bucket_end.py``: makes that line and the exit code true of the bucket, with direct uploads.
- ``remedies.py``: what that line advises after a lack of GPU memory, or a dataset's error.

With ``store=etcd``:

- ``election.py``: the leader election, for jobs and fleets.
- ``job_election.py``, ``takeover.py``: a job's elected coordinator, and its calls to the hosts.

A fleet:

- ``fleet_coordinator.py``: the process around ``comms/fleet/server.py``.
"""
