"""The rules of DiLoCo that every group evaluates alike, without I/O."""
