"""``s3://`` URIs: the endpoint, the region, and credentials from AWS's usual sources."""

from __future__ import annotations

import re
import ssl
from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from ftrain.checkpoint.remote.backends.options import (
    StoreSettings,
    bucket_of,
    checked_name,
    endpoint_override,
    server_url,
    uri_options,
)
from ftrain.checkpoint.remote.backends.timeouts import within
from ftrain.checkpoint.remote.filesystems import place_name
from ftrain.checkpoint.remote.protocol.limits import Limits
from ftrain.comms.environment import inherited_environment
from ftrain.comms.errors import ConfigError

_VIRTUAL = "force_virtual_addressing"
_CA_FILE = "tls_ca_file_path"
_CA_BUNDLE = "AWS_CA_BUNDLE"
_HOST_LABEL = re.compile(r"[a-z0-9-]{1,63}")
_DIRECTORY_BUCKET = re.compile(r".+--([a-z0-9-]+)--x-s3")
_FROM_FILES = frozenset({"shared-credentials-file", "config-file"})
_REREAD_AFTER = timedelta(minutes=1)


def settings(uri: str, limits: Limits, region: str = "") -> StoreSettings:
    """The store for a URI.  ``region`` replaces the configured one."""
    options = uri_options(uri, ("region", _CA_FILE, _VIRTUAL))
    variables = inherited_environment()
    bucket = bucket_of(uri)
    region = region or options.get("region") or _configured_region(variables)
    config: dict[str, Any] = {"bucket": bucket, "region": checked_name(uri, "region", region)}
    virtual = _is_virtual(uri, options)
    server = endpoint_override(options) or _configured_server(variables, options.get("scheme"))
    if not server:
        zone = _DIRECTORY_BUCKET.fullmatch(bucket)
        service = f"s3express-{zone[1]}" if zone else "s3"
        domain = "amazonaws.com.cn" if region.startswith("cn-") else "amazonaws.com"
        server = f"{options.get('scheme', 'https')}://{service}.{region}.{domain}"
        virtual = bool(_HOST_LABEL.fullmatch(bucket))  # AWS's certificate covers only one label
        config["s3_express"] = bool(zone)
    endpoint = server.replace("://", f"://{bucket}.") if virtual else f"{server}/{bucket}"
    # With these two, obstore takes the bucket's URL as it is, whatever the environment says.
    config["aws_endpoint_url_s3"] = endpoint
    config["virtual_hosted_style_request"] = True
    config["disable_bulk_delete"] = True  # not every server has it
    client_options = {}
    if _CA_FILE in options:
        client_options = _certificate_options(uri, _CA_FILE, options[_CA_FILE])
    elif endpoint.startswith("https:") and variables.get(_CA_BUNDLE):
        client_options = _certificate_options(uri, _CA_BUNDLE, variables[_CA_BUNDLE])
    provider = _fixed_keys(uri, variables) or _renewable_keys(limits)
    if provider is None:
        config["skip_signature"] = True
    return StoreSettings("S3Store", config, endpoint, provider, client_options)


def _is_virtual(uri: str, options: Mapping[str, str]) -> bool:
    value = options.get(_VIRTUAL, "false").lower()
    if value not in ("true", "1", "false", "0"):
        raise ConfigError(f"{place_name(uri)}: {_VIRTUAL} is true or false, not '{value}'")
    return value in ("true", "1")


def _certificate_options(uri: str, source: str, path: str) -> dict[str, str]:
    try:
        certificates = Path(path).expanduser().read_text("ascii", errors="ignore")
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=certificates)
    except (OSError, ValueError) as error:
        raise ConfigError(
            f"{place_name(uri)}: {source} can't be read ({error}): name a PEM file"
        ) from None
    return {"root_certificate": certificates}


def _configured_server(variables: Mapping[str, str], scheme: str | None) -> str:
    if variables.get("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "").lower() == "true":
        return ""
    for name in ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"):
        if text := variables.get(name, "").strip():
            own_scheme, _, address = server_url(text, name).partition("://")
            return f"{scheme or own_scheme}://{address}"
    return ""


def _configured_region(variables: Mapping[str, str]) -> str:
    if region := variables.get("AWS_REGION") or variables.get("AWS_DEFAULT_REGION"):
        return region
    from botocore.exceptions import BotoCoreError
    from botocore.session import Session

    try:
        region = Session().get_config_variable("region")
    except BotoCoreError:  # a broken profile is reported if the credentials need it
        region = None
    return region or "us-east-1"


def _fixed_keys(uri: str, variables: Mapping[str, str]) -> Callable[[], Any] | None:
    """The provider of the keys in the URI or the environment, which don't need botocore."""
    parts = urlsplit(uri)
    if parts.username and parts.password:
        keys = _credential(unquote(parts.username), unquote(parts.password), None)
    elif variables.get("AWS_ACCESS_KEY_ID") and variables.get("AWS_SECRET_ACCESS_KEY"):
        keys = _credential(
            variables["AWS_ACCESS_KEY_ID"],
            variables["AWS_SECRET_ACCESS_KEY"],
            variables.get("AWS_SESSION_TOKEN"),
        )
    else:
        return None
    return lambda: keys


def _credential(key: str, secret: str, token: str | None) -> dict[str, Any]:
    if not f"{key}{token}".isprintable():  # obstore would panic
        raise OSError("no credentials: the access key or the session token has a line break")
    return {
        "access_key_id": key,
        "secret_access_key": secret,
        "token": token or None,
        "expires_at": None,
    }


def _renewable_keys(limits: Limits) -> Callable[[], Any] | None:
    provider = _RenewableKeys(limits)
    return provider if provider() else None


class _RenewableKeys:
    """Provides obstore with the credentials that botocore finds and renews."""

    refresh_threshold = timedelta(0)  # obstore calls again so long before "expires_at"

    def __init__(self, limits: Limits) -> None:
        self._timeout_s = limits.connect_timeout_s + limits.request_timeout_s
        self._found: Any = None

    def __call__(self) -> dict[str, Any] | None:
        return within(self._timeout_s, "getting AWS credentials", self._read)

    def _read(self) -> dict[str, Any] | None:
        from botocore import exceptions
        from botocore.session import Session

        try:
            if self._found is None or self._found.method in _FROM_FILES:
                # A file is empty for a moment while it is rewritten.
                self._found = Session().get_credentials() or self._found
            if self._found is None:
                return None
            keys = self._found.get_frozen_credentials()
        except (exceptions.ConnectionError, exceptions.HTTPClientError) as error:
            raise OSError(f"network error: {error}") from error
        except Exception as error:  # botocore passes on whatever a credential_process causes
            raise OSError(f"no credentials: {error}") from error
        credential = _credential(keys.access_key, keys.secret_key, keys.token)
        return credential | {"expires_at": datetime.now(UTC) + _REREAD_AFTER}
