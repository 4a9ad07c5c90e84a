"""Keeps a script's experiment trackers on one run over all restarts.  It imports none of them.

A script that has used another experiment's history, such as its start time, asks for a new start
(``FailureKind.NEW_START``).  That counts as neither a failure nor a restart.

For all trackers:

- ``hooks.py``, ``wrapping.py``: wrap each library's functions when the script imports it.
- ``history.py``: what earlier attempts have opened and logged.
- ``logged.py``: the stored record of the logged values.
- ``server_values.py``: corrects that record after the loss of a machine.
- ``observer.py``: tells the history where in the run the script is.
- ``experiments.py``: gives each experiment of a run its own history.
- ``earlier_files.py``: undoes writes to another experiment's folders.

For single libraries:

- ``wandb_runs.py``, ``mlflow_runs.py``, ``tensorboard_runs.py``: W&B, MLflow and TensorBoard.
- ``tool_outputs.py``: the folders and logs of LLaMA-Factory, ms-swift, axolotl and LightningCLI.
"""
