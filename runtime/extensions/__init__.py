"""The features that the runtime's lower layers do not import, each in a folder of its own.

An extension registers an observer (``runtime/step/observers/base.py``), and ``standard.py`` or
``optional.py`` imports it for the Session.  Where one does more than observe, a lower layer defines
an interface: ``ReplicaStrategy`` for replica groups, ``RankReplacement`` for recovery in place and
warm-ups, ``ModelStage`` for pipelines, and ``Owner`` for experiments.

- ``standard.py``: imports the observers that every Session has.
- ``optional.py``: imports the extensions that only some jobs use.
- ``checks/``: finds values that a restart would lose, and checks that a restart was exact.
- ``diagnosis/``: records the evidence for hangs, stragglers and replicas that differ.
- ``numerics/``: finds non-finite updates, loss spikes and silent corruption.
- ``fast_restart/``: shortens restarts.
- ``resize/``: checks the learning rates after a change in the number of ranks.
- ``experiment/``: decides whether saved state belongs to the Session or trainer at hand.
- ``trackers/``: keeps W&B, MLflow and TensorBoard on one run over all restarts.
- ``own_checkpoints/``: supports scripts that save and load their own checkpoints.
- ``pipeline/``: pipeline parallelism, and CheckFree recovery of lost stages.
- ``replicas/``: replica groups, which average gradients or use DiLoCo.
"""
