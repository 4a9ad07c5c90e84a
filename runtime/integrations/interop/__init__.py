"""Exports checkpoints to other formats, and imports models from them.

``launch/cli/transfer.py`` has the commands.  A Session starts from an imported model through
``runtime/state/imported.py``.

Exporting:

- ``whole.py``: reads a checkpoint as whole tensors on the CPU, however it was sharded.
- ``parts.py``: joins the parts that ranks have saved under names of their own.
- ``outline.py``: gives the tensors the names that torch's state dicts use.
- ``target.py``: makes the exported file or directory appear complete, or not at all.

Importing:

- ``importing.py``: writes a checkpoint that holds only a model.
- ``source.py``: describes the tensors that are being imported.

Formats:

- ``safetensors_files.py``: safetensors shards and their index.
- ``pretrained.py``: folders that Transformers' ``from_pretrained`` and PEFT can load.
- ``torch_file.py``: one file of ``torch.save``.
- ``dcp_directory.py``: a directory of torch's Distributed Checkpoint (DCP).
"""
