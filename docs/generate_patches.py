"""Write reference/patches.md from the registry of features: ``python docs/generate_patches.py``."""

from __future__ import annotations

from pathlib import Path

from ftrain.runtime.base.patching.catalog import FEATURES, OPTIONAL

PAGE = Path(__file__).parent / "reference/patches.md"

TEXT = """\
# What ftrain changes in your process

<!-- Generated from runtime/base/patching/catalog.py by docs/generate_patches.py. Do not edit. -->

To protect an unchanged script, ftrain wraps some functions of torch, Python and other libraries in
each rank. A library's functions are wrapped only if the script imports it; one entry in
`sys.meta_path` waits for that. A wrapper keeps the function's name and signature.

Each rank also has a heartbeat thread, and handlers for the stop signals and for `SIGRTMIN+1` and
`SIGRTMIN+2`, which ask for its stack. When [diagnosis](diagnosis.md) reports a hang, a stall or a
long wait, that signal goes to the main thread, where a system call may return `EINTR`.

## Optional features

A resume is correct without these. Turn any of them off by name, or all with `[all]`:

```
ftrain launch 'launch.disabled_features=[trackers,spikes]' train.py
```

An error in a feature's own code does not reach the script. It turns the feature off in that
process, with one warning for all ranks, and the traceback goes to `state/failed-NAME-ATTEMPT.txt`
in the run directory. A restart tries the feature again. If `skip_init` fails in a restart, which
may have skipped some weights already, the ranks restart once more without it.

Turning off `diagnosis`, `restart_check` or `skip_init` also sets `detection.diagnosis`,
`recovery.check` or `recovery.skip_init`, which messages then name.

CUDA errors, lost peers and errors from the script's signal handlers are passed on.

| Name | What it changes, and why | While it is off |
|---|---|---|
{optional}

## Needed features

These save or restore state, or make the ranks act together, so an error in one is a failure of the
rank. Those for a library or a setting are installed only if the job uses it.

| Needed for | What it changes, and why |
|---|---|
{needed}
"""


def render() -> str:
    """The text of the page."""
    optional = [
        f"| `{key}` | {one.changes} | {one.without[0].upper()}{one.without[1:]} |"
        for key, one in sorted(OPTIONAL.items())
    ]
    needed = [f"| {one.name} | {one.changes} |" for one in FEATURES if one.changes and not one.key]
    return TEXT.format(optional="\n".join(optional), needed="\n".join(needed))


if __name__ == "__main__":
    PAGE.write_text(render())
