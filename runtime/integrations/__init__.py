"""Adapters for training frameworks, and conversion to and from other checkpoint formats.

``ftrain.attach`` puts a trainer's own loop on the step lifecycle, through an adapter that
``registry.py`` finds.  Read ``attach.py`` first, then ``driver.py``.  Under ``--attach``,
``automatic.py`` attaches each trainer at its call, and ``launch/worker/launcher_guard.py`` refuses
other launchers until then.  Accelerate, Fabric and DeepSpeed scripts own their loop, so their
adapters only register unwrappers with the Session (``runtime/adapters.py``).  Importing an adapter
does not import its framework.

Attaching:

- ``attach.py``: ``ftrain.attach``.
- ``automatic.py``: wraps each adapter's training method or function when the program imports it.
- ``interface.py``: what an adapter declares, and what it is given.
- ``registry.py``: finds a trainer's adapter, built in or from an installed package.
- ``versions.py``: the tested versions of each framework, and what an older one must have.

Shared by the trainers:

- ``driver.py``: ``StepDriver``, which drives a Session from Hugging Face's or Lightning's loop.
- ``next_steps.py``: reads from a trainer's settings whether its next step evaluates or saves.
- ``trainer_work.py``: requests the snapshots around that work.
- ``trainer_files.py``: undoes what lost steps did to a trainer's own checkpoints.
- ``kept_checkpoints.py``: finds the checkpoints that a restored trainer remembers.
- ``best_checkpoint.py``: keeps the best one's step in the bucket, and has it written again.
- ``own_loops.py``: notices a subclass that trains outside its framework's loop.
- ``own_load.py``: finds out what the trainer's own load would do, which ftrain leaves out.
- ``pauses.py``: lets a trainer that has stopped below its limit continue at the next launch.
- ``exits.py``: recognizes a hook that ends the program with ``sys.exit(0)``.
- ``accumulation.py``: sets up a trainer for a constant global batch at any number of ranks.
- ``groups.py``: gives a trainer in a fleet epochs of a fixed length, and the Session's batches.

Single trainers:

- ``huggingface.py``, ``huggingface_state.py``: Hugging Face's ``Trainer``, and its saved state.
- ``huggingface_best.py``: has all of its ranks end with the best model.
- ``trl.py``: what the attributes of its subclasses don't show, mostly for TRL.
- ``lightning.py``, ``lightning_state.py``: Lightning's ``Trainer``, and its saved state.
- ``lightning_checkpoints.py``: the paths and scores of its checkpoint callbacks.
- ``lightning_metrics.py``: the metrics that a Lightning epoch has accumulated.
- ``huggingface_groups.py``, ``lightning_groups.py``: make each trainer a replica group.
- ``torchtitan.py``: torchtitan's ``Trainer``, which drives a plain Session.
- ``megatron/``: Megatron-LM's and Megatron-Bridge's ``pretrain()``, and Megatron-Core's objects.

Scripts that own their loop:

- ``accelerate.py``: unwraps what ``accelerator.prepare()`` returns.
- ``fabric.py``, ``fabric_data.py``: unwrap Lightning Fabric's objects, and resume its loaders.
- ``deepspeed/``: ZeRO's state in a Session, and a checkpoint engine for DeepSpeed.

Other formats:

- ``interop/``: exports and imports safetensors, ``torch.save`` files and DCP directories.
"""
