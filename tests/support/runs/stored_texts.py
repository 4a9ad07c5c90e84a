"""Searches all that a run has stored for made-up secrets, as another user could."""

import re
import stat
import zlib
from contextlib import suppress

MARK = "MADEUP"  # is in each of them, so that a part of one is found too


def _unpacked(content):
    """The bytes, and what the zlib streams among them hold."""
    parts = [content]
    for found in re.finditer(b"\x78\x9c", content):
        with suppress(zlib.error):
            parts.append(_unpacked(zlib.decompressobj().decompress(content[found.start() :])))
    return b"".join(parts)


def leaks(root, *, any_mode=False):
    """The secrets in the files under ``root`` that others may read, or of ``any_mode``."""
    found, files = {}, [path for path in root.rglob("*") if path.is_file()]
    assert files, f"{root} has nothing to search"
    for path in files:
        if any_mode or path.stat().st_mode & (stat.S_IRGRP | stat.S_IROTH):
            content = bytes(path.relative_to(root)) + _unpacked(path.read_bytes())
            if texts := re.findall(rb"%s\w*" % MARK.encode(), content):
                found[str(path.relative_to(root))] = sorted(set(texts))
    return found
