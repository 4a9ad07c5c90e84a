"""The frameworks whose support is a package of its own, so that no other module names them.

Such a package in runtime/integrations/ has its framework's import name.  It declares ``ADAPTER``
without importing torch, and its module ``state`` registers the Session's unwrappers.
"""

from pathlib import Path

PACKAGES = {
    file.parent.name: f"ftrain.runtime.integrations.{file.parent.name}"
    for file in sorted(Path(__file__).parents[1].glob("integrations/*/__init__.py"))
    if b"\nADAPTER = " in file.read_bytes()
}
