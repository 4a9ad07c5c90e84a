"""The frameworks whose support is a package of its own, so that no other module names them.

Each package in runtime/integrations/ has its framework's import name.  It declares ``ADAPTER``
without importing torch, and its module ``state`` registers the Session's unwrappers.
"""

from pathlib import Path

PACKAGES = {
    file.parent.name: f"ftrain.runtime.integrations.{file.parent.name}"
    for file in sorted(Path(__file__).with_name("integrations").glob("*/__init__.py"))
}
