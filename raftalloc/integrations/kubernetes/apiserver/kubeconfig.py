"""Read and merge kubeconfig files by kubectl's rules."""

import os
from pathlib import Path
from typing import Any, Final, NamedTuple

import yaml

from raftalloc.base.small_files import read_small
from raftalloc.config.yaml_reader import check_yaml_size
from raftalloc.errors import ConfigError

FILE_BYTES_MAX: Final = 4 << 20
_FILE_KEYS: Final = ("certificate-authority", "client-certificate", "client-key", "tokenFile")


class Context(NamedTuple):
    """A context's `cluster` and `user` settings, with absolute paths, and its namespace or ""."""

    cluster: dict[str, Any]
    user: dict[str, Any]
    namespace: str


def read_current_context(paths: str) -> Context:
    """Read files that are listed as in KUBECONFIG. The first definition of each name wins."""
    files = [Path(path).expanduser().absolute() for path in paths.split(os.pathsep) if path]
    documents = {file: _read(file) for file in files if file.exists()}
    if not documents:
        raise ConfigError("no such file")

    def find(kind: str, name: str) -> dict[str, Any]:
        for file, document in documents.items():
            for entry in document.get(f"{kind}s") or ():
                if entry["name"] == name:
                    return _resolve_paths(entry.get(kind) or {}, file.parent)
        raise ConfigError(f"the {kind} {name!r:.80} is not defined")

    names = (document.get("current-context") for document in documents.values())
    if not (current := next(filter(None, names), "")):
        raise ConfigError("current-context is not set")
    context = find("context", current)
    cluster = find("cluster", context.get("cluster", ""))
    if "server" not in cluster:
        raise ConfigError("the current cluster has no server")
    user = find("user", context["user"]) if "user" in context else {}
    return Context(cluster, user, context.get("namespace", ""))


def _read(file: Path) -> Any:
    content = read_small(file, FILE_BYTES_MAX)
    check_yaml_size(file.name, content)
    return yaml.safe_load(content) or {}


def _resolve_paths(settings: dict[str, Any], directory: Path) -> dict[str, Any]:
    """Drop empty settings, and start relative paths at their own file's directory."""
    resolved: dict[str, Any] = {
        key: str(directory / value) if key in _FILE_KEYS else value
        for key, value in settings.items()
        if value
    }
    if (plugin := resolved.get("exec")) and os.sep in plugin["command"]:
        plugin["command"] = str(directory / plugin["command"])
    return resolved
