"""DeepSpeed's ZeRO state in a Session, and ftrain's checkpoint engine for DeepSpeed.

In a Session, ``state.py`` collects the tensors of ZeRO's flat partitions, and works out which part
of which parameter each one is.  The checkpoint engine serves DeepSpeed's own ``save_checkpoint``
and ``load_checkpoint``, and ``runtime/deepspeed.py`` turns it on.

In a Session:

- ``state.py``: the training state of a script whose models are DeepSpeed engines.
- ``partitions.py``: cuts the master weights and optimizer state by model parameter.
- ``progress.py``: hooks around an engine's optimizer steps; its counters and loss scale.
- ``support.py``: finds the engines, and refuses versions and settings that can't be saved.

The checkpoint engine:

- ``engine.py``: the class that DeepSpeed calls.
- ``tree.py``: turns DeepSpeed's state dicts into tensors and bytes and back, without pickle.
- ``shot.py``: copies one file's contents into memory, partly while training goes on.
- ``writing.py``: completes the copies, writes the files and publishes them, in the background.
- ``peers.py``: what the ranks tell each other about a save, without collectives.
- ``tags.py``: a checkpoint's folder and its manifest.
- ``reading.py``: reads ftrain's files and torch's.
"""
