"""The data position: samplers, loaders and streams that resume at the exact sample.

Read ``position.py`` first.  A run records how each epoch began, and a resumed run replays the epoch
up to the last consumed batch.  After a change in the number of ranks, ``resize.py`` first rewrites
each rank's saved position.

The kinds of position:

- ``position.py``: ``DataPosition``, which counts epochs and batches in any iterable.
- ``loader_position.py``: the position in a map-style DataLoader.
- ``stream_positions.py``: the positions in an iterator and in data with a cursor of its own.
- ``wrapped.py``: the position inside a framework's own iterator.
- ``opening.py``: chooses the kind for a Session's data.

Resuming:

- ``saved_position.py``: the entries of a saved position, and its edits before a replay.
- ``old_epoch.py``: finishes an epoch that version 0.1.0 began, by that version's rules.
- ``loader_generators.py``: seeds the generators of a loader and its samplers for each epoch.
- ``parts.py``: finds the loaders, samplers and datasets that make up the data, and their state.
- ``sampling.py``: which samples of an epoch this rank draws from one of torch's samplers.
- ``replay.py``: records an iterator over a sampler or stream, so that a restart can rebuild it.
- ``kept_attributes.py``: replays changes to the kept attributes of a dataset or sampler.
- ``skips.py``: the steps that a run leaves out.
- ``turns.py``: shards an epoch over replica groups that don't all draw a batch in every step.
- ``libraries/``: streaming libraries that need code of their own.

DataLoader workers:

- ``workers.py``: makes the worker processes reproducible.
- ``worker_random.py``: saves and restores their random number generators.
- ``worker_signals.py``: keeps the workers alive when a scheduler signals every process of the job.

Batches that can't be loaded:

- ``failed_samples.py``: finds the sample that a map-style dataset has raised on.
- ``failed_batches.py``: takes that error from a worker, and through a framework's iterator.

Resizing:

- ``resharding.py``: ``Resharder``, which continues an epoch under another world or batch size.
- ``loader_resharding.py``: the resharder for a map-style DataLoader, also over replica groups.
- ``resize.py``: compares the new ranks' data with the old ranks' saved states.
- ``shard_split.py``: finds out how the script has split a map-style dataset by rank.
- ``remainder.py``: continues the epoch over such a dataset, without the samples already used.
- ``stream_turns.py``: tests whether the ranks of a stream or sampler take turns in one order.
- ``shuffle_order.py``: keeps the order of a framework's shuffled epoch.
- ``saved_generators.py``: the generators in a saved position, some of which get new seeds.
- ``epoch_samples.py``: checks that the ranks' samplers together cover an epoch.
- ``wrap_around.py``: reads an epoch from its middle to its end, and then its beginning.

Telling the user:

- ``dataset_summary.py``: a cheap summary of the datasets, which shows that they have changed.
- ``content.py``: a digest of all that the datasets hold, for a finished run that is launched again.
- ``dataset_watch.py``: reports changed data at a resume, or starts the data again.
- ``notices.py``, ``repeats.py``: warnings about slow or inexact resumes, and repeated samples.
"""
