"""``ftrain.cached``: the results of slow set-up functions, kept over restarts."""
