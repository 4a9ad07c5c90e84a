"""Keeps Python code from looking up or connecting to a cloud's metadata service.

sitecustomize.py installs it in each process, and support/harness/metadata_tripwire.py fails the
test.  An audit hook would be too late, because ``connect`` resolves a name before its event.
"""

import os
import socket
import sys

LOG = "PYTEST_METADATA_CONTACTS"  # names a file that gets a line for each attempt
HOSTS = {
    *("169.254.169.254", "fd00:ec2::254", "fd20:ce::254", "168.63.129.16", "100.100.100.200"),
    *("169.254.170.2", "169.254.170.23", "fd00:ec2::23"),  # AWS's credentials for containers
    *("metadata", "metadata.google.internal", "metadata.goog", "instance-data"),
}


def is_metadata_host(host):
    name = host.decode(errors="replace") if isinstance(host, bytes) else str(host)
    return name.lower().rstrip(".").removeprefix("::ffff:") in HOSTS


def _guarded(original, host_of):
    def call(*arguments, **options):
        if is_metadata_host(host := host_of(*arguments, **options)):
            with open(os.environ.get(LOG, os.devnull), "a") as log:
                log.write(f"{host}, by {sys.argv[:3]!a}\n")
            raise PermissionError(f"a test must not contact the metadata service at {host}")
        try:
            return original(*arguments, **options)
        except BaseException as error:
            # ftrain reads tracebacks, and would take this frame for the script's.
            error.__traceback__ = error.__traceback__.tb_next
            raise

    return call


def _looked_up(host, *_, **__):
    return host


def _connected(link, address):
    return address[0] if isinstance(address, tuple) else ""


def install():
    for name in ("getaddrinfo", "gethostbyname", "gethostbyname_ex"):
        setattr(socket, name, _guarded(getattr(socket, name), _looked_up))
    for name in ("connect", "connect_ex"):
        setattr(socket.socket, name, _guarded(getattr(socket.socket, name), _connected))
