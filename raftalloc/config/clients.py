"""Find a client's TLS files when the caller does not supply them.

In order of precedence:

1. `RAFTALLOC_TLS_MODE=off` disables TLS.
2. `RAFTALLOC_TLS_CA`, `RAFTALLOC_TLS_CERTIFICATE` and `RAFTALLOC_TLS_KEY` name single files. With
   `RAFTALLOC_TOKEN`, the CA alone is enough.
3. `RAFTALLOC_TLS_DIRECTORY` contains ca.pem, client.pem and client-key.pem.
4. The client files of a cluster with one of the endpoints that the user has started or joined.
"""

import os
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.config.clusters import clusters_at
from raftalloc.config.source import env_var_name
from raftalloc.errors import ConfigError
from raftalloc.security.files import TlsFiles

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

ENDPOINTS_VARIABLE: Final = "RAFTALLOC_ENDPOINTS"
_FILES: Final = ("ca", "certificate", "key")


def find_client_tls(
    endpoints: Collection[str], environment: Mapping[str, str] | None = None
) -> TlsFiles | None:
    """Return the TLS files for the cluster at `endpoints`, or None for plaintext.

    Raises ConfigError if the TLS environment variables are invalid or incomplete.
    """
    variables = os.environ if environment is None else environment
    mode = variables.get(env_var_name("tls", "mode"), "")
    if mode not in ("", "mutual", "off"):
        raise ConfigError(
            f"environment: {env_var_name('tls', 'mode')}: {mode!r:.40} is not a TLS mode; "
            'use "mutual" or "off"'
        )
    if mode == "off":
        return None
    directory = variables.get(env_var_name("tls", "directory"), "")
    overrides = {name: variables.get(env_var_name("tls", name), "") for name in _FILES}
    is_ca_only = overrides["ca"] and not (directory or overrides["certificate"] or overrides["key"])
    if is_ca_only and variables.get("RAFTALLOC_TOKEN"):
        return TlsFiles(overrides["ca"])
    if directory or any(overrides.values()):
        return _from_environment(directory, overrides)
    files = _from_known_clusters(endpoints)
    if files is None and mode == "mutual":
        raise ConfigError(
            f"environment: {env_var_name('tls', 'mode')}: mutual TLS requires certificates; "
            f"set {env_var_name('tls', 'directory')}"
        )
    return files


def _from_environment(directory: str, overrides: Mapping[str, str]) -> TlsFiles:
    base = Path(directory)
    names = {"ca": "ca.pem", "certificate": "client.pem", "key": "client-key.pem"}
    paths = {}
    for name in _FILES:
        if not overrides[name] and not directory:
            raise ConfigError(
                f"environment: {env_var_name('tls', name)}: is required with the other TLS files; "
                f"set it or {env_var_name('tls', 'directory')}"
            )
        path = (overrides[name] or names[name]).replace("{name}", "client")
        paths[name] = str(base / path)
    return TlsFiles(paths["ca"], paths["certificate"], paths["key"])


def _from_known_clusters(endpoints: Collection[str]) -> TlsFiles | None:
    """Return the client files of the first known cluster that serves any of `endpoints`."""
    unreadable = None
    for cluster in clusters_at(endpoints):
        files = cluster.tls
        if files is None or os.access(files.key, os.R_OK):
            return unreadable if files is None else files
        # In another user's directory, the saved connection may hold the caller's own key.
        unreadable = unreadable or files
    return unreadable
