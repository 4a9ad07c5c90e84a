"""Status files as other hosts write them."""

import json
import os
import time

from ftrain.launch.common.run_files.status_file import StatusFile


def edit(path, **fields):
    path.write_text(json.dumps(json.loads(path.read_text()) | fields))


def write_as_other_host(path, content, age_s=0.0, **fields):
    """Its pid exists here too."""
    file = StatusFile(path, lambda: content)
    file.changed()
    file.close(60)
    at_s = time.time() - age_s
    edit(path, **{"namespace": "elsewhere", "written_s": at_s} | fields)
    os.utime(path, (at_s, at_s))
