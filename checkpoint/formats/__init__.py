"""The formats of snapshots, checkpoint files and manifests.

In the code, an *image* is one rank's snapshot, and a *segment file* is one rank's part of a
checkpoint. Read ``image.py`` and ``segment.py`` first.

Snapshots:

- ``image.py``: the layout of an image, and its writer and reader.
- ``header.py``: an image's first page, which says whether it is sealed.
- ``image_plan.py``: where each tensor's bytes lie in an image.
- ``frozen_block.py``: the block that holds a rank's frozen tensors for all of its snapshots.

Checkpoints:

- ``segment.py``: the layout of a segment file.
- ``segment_writer.py``, ``segment_reader.py``: write segment files, and read and verify them.
- ``striping.py``: divides replicated state among the writers, so that it is stored once.
- ``summary.py``: the summary in a file's footer, which is all that publishing reads.
- ``manifest.py``: the JSON file that publishes a checkpoint.
- ``file_index.py``: the manifest's index of which files may hold which tensors.

Values and bytes:

- ``codec.py``: serializes non-sharded state, such as a ``state_dict``, without pickle.
- ``value_types.py``: the further standard types and generators that it supports.
- ``codecs.py``: compresses chunks.
- ``chunk_encoder.py``: compresses a file's chunks on several threads.
- ``digest.py``: the hash that detects corruption.
- ``dtypes.py``: element sizes by dtype name, without torch.
"""
