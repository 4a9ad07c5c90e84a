"""What to tell the user when S3 refuses credentials that were just read again."""

from __future__ import annotations

import re
from urllib.parse import urlsplit

from ftrain.checkpoint.remote.filesystems import place_name
from ftrain.checkpoint.remote.trouble import NoCredentialsError, error_detail, give_access
from ftrain.comms.environment import inherited_environment
from ftrain.comms.errors import StoreRefusedError

_EXPIRED = re.compile(r"Expired_?Token|TokenRefreshRequired|token (has|is) expired", re.IGNORECASE)
_RENEWABLE = "a credentials file that is kept current, a credential_process or a role"


def without_credentials(uri: str, error: StoreRefusedError) -> NoCredentialsError:
    """The error for a refused request that had no signature, because no keys were found."""
    name = place_name(uri)
    return NoCredentialsError(
        f"no AWS credentials were found, in the environment, in ~/.aws or from the machine's role,"
        f" and {name} refuses access without them ({error_detail(error.__cause__ or error)}):"
        f" {give_access(name)}"
    )


def with_renewal_advice(uri: str, error: StoreRefusedError) -> StoreRefusedError:
    """``error``, saying how to renew the credentials; transient if a renewal may just be late."""
    parts, variables = urlsplit(uri), inherited_environment()
    if parts.scheme != "s3" or isinstance(error, NoCredentialsError):
        return error
    in_uri = bool(parts.username and parts.password)
    fixed = in_uri or bool(variables.get("AWS_ACCESS_KEY_ID"))  # these hide all other sources
    if fixed:
        source = "the URI" if in_uri else "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        advice = (
            f"keys from {source} can't be renewed in a running process, so remove them, and start"
            f" again with {_RENEWABLE}"
        )
    else:
        file = variables.get("AWS_SHARED_CREDENTIALS_FILE") or "~/.aws/credentials"
        advice = (
            f"renew them in {file} on every host, or check the profile's credential_process or"
            " login; a running job needs no restart"
        )
    cause = error.__cause__ or error
    if not _EXPIRED.search(str(cause)):  # some servers treat expired keys as unknown ones
        if fixed and not variables.get("AWS_SESSION_TOKEN"):
            return error
        return StoreRefusedError(f"{error}. If they have expired: {advice}")
    expired = StoreRefusedError(
        f"the credentials for {place_name(uri)} have expired ({error_detail(cause)}): {advice}"
    )
    expired.transient = not fixed
    return expired
