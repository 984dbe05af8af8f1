"""Find a client's TLS files when the caller does not supply them.

In order of precedence:

1. `RAFTALLOC_TLS_MODE=off` disables TLS.
2. `RAFTALLOC_TLS_CA`, `RAFTALLOC_TLS_CERTIFICATE` and `RAFTALLOC_TLS_KEY` name single files. With
   `RAFTALLOC_TOKEN`, the CA alone is enough.
3. `RAFTALLOC_TLS_DIRECTORY` contains ca.pem, client.pem and client-key.pem.
4. The client files of a known cluster with one of the endpoints: the one that `find_local_directory`
   finds, the saved connection, or one that the user started with `raftalloc up`.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.base.small_files import read_small_json
from raftalloc.config.load import load_connection
from raftalloc.config.source import env_var_name
from raftalloc.config.user import load_allocator_records, load_saved_connection
from raftalloc.errors import ConfigError
from raftalloc.security.files import TlsFiles

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

ENDPOINTS_VARIABLE: Final = "RAFTALLOC_ENDPOINTS"
LOCAL_DIRECTORY: Final = "local"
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


def find_local_directory() -> Path:
    """Return the nearest `local` directory with a started cluster, searching upwards, else ./local.

    Above the working directory, only the user's own clusters count. Otherwise anyone who can write
    to a shared parent, such as /tmp, could redirect commands.
    """
    here = Path(LOCAL_DIRECTORY)
    if not os.path.exists(here / "run.json") and not os.path.exists(here / "group.toml"):
        for parent in Path.cwd().parents:
            with suppress(OSError):
                if (parent / here / "run.json").stat().st_uid == os.geteuid():
                    return parent / here
    return here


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
    for known, files in _known_clusters():
        if _normalize(endpoints) & _normalize(known):
            if files is None or os.access(files.key, os.R_OK):
                return unreadable if files is None else files
            # In another user's directory, the saved connection may hold the caller's own key.
            unreadable = unreadable or files
    return unreadable


def _known_clusters() -> Iterator[tuple[Collection[str], TlsFiles | None]]:
    yield from _started_cluster(find_local_directory())
    with suppress(ConfigError):  # A damaged connection must not stop calls to other clusters.
        if saved := load_saved_connection():
            yield saved.endpoints, saved.tls
    for record in load_allocator_records():
        if record.kind == "cluster" and record.has_processes():
            yield from _started_cluster(Path(record.directory))


def _started_cluster(directory: Path) -> Iterator[tuple[Collection[str], TlsFiles | None]]:
    try:
        record = read_small_json(directory / "run.json")
        config = load_connection(record["config"])
    except (OSError, ValueError, KeyError, TypeError, ConfigError):
        return
    yield config.endpoints(), config.tls_files("client")


def _normalize(endpoints: Collection[str]) -> set[str]:
    """Fold the case of host names, and expand `localhost` to the loopback addresses."""
    return {
        re.sub(r"^localhost:", f"{host}:", endpoint.lower())
        for endpoint in endpoints
        for host in ("127.0.0.1", "[::1]")
    }
