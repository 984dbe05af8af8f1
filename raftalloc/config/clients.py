"""Find a client's TLS files when the caller does not supply them.

In order of precedence:

1. `RAFTALLOC_TLS_MODE=off` disables TLS.
2. `RAFTALLOC_TLS_CA`, `RAFTALLOC_TLS_CERTIFICATE` and `RAFTALLOC_TLS_KEY` name single files.
3. `RAFTALLOC_TLS_DIRECTORY` contains ca.pem, client.pem and client-key.pem.
4. If the endpoints belong to the cluster started in ./local, its client files are used.
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.config.load import load_config, variable_of
from raftalloc.errors import ConfigError
from raftalloc.security.files import TlsFiles

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

LOCAL_DIRECTORY: Final = "local"
_FILES: Final = ("ca", "certificate", "key")


def tls_of_client(
    endpoints: Collection[str], environment: Mapping[str, str] | None = None
) -> TlsFiles | None:
    """Return the TLS files for the cluster at `endpoints`, or None for plaintext.

    Raises ConfigError if the TLS environment variables are incomplete.
    """
    given = os.environ if environment is None else environment
    mode = given.get(variable_of("tls", "mode"), "")
    if mode == "off":
        return None
    directory = given.get(variable_of("tls", "directory"), "")
    single = {name: given.get(variable_of("tls", name), "") for name in _FILES}
    if directory or any(single.values()):
        return _of_environment(directory, single)
    found = _of_local_group(endpoints)
    if found is None and mode == "mutual":
        raise ConfigError(
            f"environment: {variable_of('tls', 'mode')}: mutual TLS requires certificates; "
            f"set {variable_of('tls', 'directory')}"
        )
    return found


def _of_environment(directory: str, single: Mapping[str, str]) -> TlsFiles:
    base = Path(directory)
    names = {"ca": "ca.pem", "certificate": "client.pem", "key": "client-key.pem"}
    paths = {}
    for name in _FILES:
        if not single[name] and not directory:
            raise ConfigError(
                f"environment: {variable_of('tls', name)}: is required with the other TLS files; "
                f"set it or {variable_of('tls', 'directory')}"
            )
        path = (single[name] or names[name]).replace("{name}", "client")
        paths[name] = str(base / path)
    return TlsFiles(paths["ca"], paths["certificate"], paths["key"])


def _of_local_group(endpoints: Collection[str]) -> TlsFiles | None:
    """Return the client files of the cluster in ./local if it serves any of `endpoints`."""
    try:
        record = json.loads((Path(LOCAL_DIRECTORY) / "run.json").read_text(encoding="utf-8"))
        config = load_config(record["config"])
    except (OSError, ValueError, KeyError, TypeError, ConfigError):
        return None  # No usable local cluster.
    asked = {
        each.replace("localhost:", f"{host}:", 1)
        for each in endpoints
        for host in ("127.0.0.1", "[::1]")
    }
    return config.tls_files("client") if asked & set(config.endpoints()) else None
