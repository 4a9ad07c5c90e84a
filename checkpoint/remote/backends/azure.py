"""``az://`` and ``abfs(s)://`` URIs.  obstore reads most ``AZURE_*`` variables by itself."""

from __future__ import annotations

from collections.abc import Mapping
from urllib.parse import urlsplit

from ftrain.checkpoint.remote.backends.options import (
    StoreSettings,
    checked_name,
    endpoint_override,
    server_url,
    uri_options,
)
from ftrain.checkpoint.remote.filesystems import place_name
from ftrain.comms.environment import inherited_environment
from ftrain.comms.errors import ConfigError

_CONNECTION = "AZURE_STORAGE_CONNECTION_STRING"


def settings(uri: str) -> StoreSettings:
    """The store for a URI whose host is ``container`` or ``container@account.DOMAIN``."""
    options = uri_options(uri, ("account_name",))
    variables = inherited_environment()
    connection = _connection_string(variables)
    container, _, host = urlsplit(uri).netloc.partition("@")
    account = (
        host.partition(".")[0]
        or options.get("account_name")
        or connection.get("accountname")
        or urlsplit(connection.get("blobendpoint", "")).netloc.partition(".")[0]
        or variables.get("AZURE_STORAGE_ACCOUNT_NAME")
        or variables.get("AZURE_STORAGE_ACCOUNT")
    )
    if not account:
        raise ConfigError(
            f"{place_name(uri)} names no storage account: add ?account_name=NAME, or set"
            " AZURE_STORAGE_ACCOUNT_NAME"
        )
    if connection.get("accountname", account) != account:
        connection = {}  # it is for another account
    config = {
        "container_name": checked_name(uri, "container", container),
        "account_name": checked_name(uri, "storage account", account),
        "endpoint": endpoint_override(options) or _server(host, account, connection, variables),
    }
    if signature := connection.get("sharedaccesssignature"):
        config["sas_key"] = signature
    elif key := connection.get("accountkey") or variables.get("AZURE_STORAGE_KEY"):
        config["account_key"] = key
    return StoreSettings("AzureStore", config, config["endpoint"])


def _connection_string(variables: Mapping[str, str]) -> dict[str, str]:
    fields = (field.partition("=") for field in variables.get(_CONNECTION, "").split(";"))
    return {name.strip().lower(): value.strip() for name, _, value in fields}


def _server(
    host: str, account: str, connection: Mapping[str, str], variables: Mapping[str, str]
) -> str:
    if "." in host:
        return server_url(host.replace(".dfs.", ".blob.", 1), host)  # obstore uses the Blob API
    if url := connection.get("blobendpoint"):
        return server_url(url, f"BlobEndpoint in {_CONNECTION}")
    if url := variables.get("AZURE_STORAGE_ENDPOINT"):
        return server_url(url, "AZURE_STORAGE_ENDPOINT")
    return f"https://{account}.blob.{connection.get('endpointsuffix', 'core.windows.net')}"
