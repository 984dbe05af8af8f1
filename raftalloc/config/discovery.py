"""The one rule by which commands, managers and the MCP server find their allocator.

See docs/reference/clients.md. The result never depends on whether a cluster is running,
so an outage cannot send a program to another allocator.
"""

import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.base.small_files import read_small_json
from raftalloc.config import clusters
from raftalloc.config.clients import ENDPOINTS_VARIABLE, find_client_tls
from raftalloc.config.clusters import StartedCluster
from raftalloc.config.document import Document
from raftalloc.config.load import load_config, load_connection
from raftalloc.config.user import connection_path, load_saved_connection
from raftalloc.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftalloc.config.options import Config
    from raftalloc.security.files import TlsFiles

DEFAULT_ENDPOINTS: Final = ("127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003")
_DESCRIPTIONS: Final = {
    "config": "the configuration {}",
    "option": "--endpoint",
    "environment": ENDPOINTS_VARIABLE,
    "local": "the local cluster in {}",
    "saved": "the saved connection in {}",
    "running": "your cluster in {}",
    "default": "the default ports",
}


@dataclass(frozen=True, slots=True)
class Source:
    """Where a client's endpoints came from.

    Attributes:
        kind: A key of `_DESCRIPTIONS`.
        path: The file or directory, if any.
        candidates: The directories of the started clusters, if there were several to choose from.
    """

    kind: str
    path: str = ""
    candidates: tuple[Path, ...] = ()

    @property
    def is_explicit(self) -> bool:
        """Whether an argument or the environment named the cluster."""
        return self.kind in ("config", "option", "environment")

    @property
    def is_elsewhere(self) -> bool:
        """Whether the cluster was found only because the user started it in another directory."""
        is_started = self.kind in ("local", "running")
        return is_started and Path(self.path).absolute().parent != Path.cwd()

    def __str__(self) -> str:
        return _DESCRIPTIONS[self.kind].format(self.path)


@dataclass(frozen=True, slots=True)
class FoundCluster:
    """The cluster that a client should use. `config` is set if the caller named a file."""

    endpoints: tuple[str, ...]
    source: Source
    config: Config | None = None

    def tls(self) -> TlsFiles | None:
        """Return the client's TLS files, or None for plaintext.

        An ambiguous choice raises ConfigError only here, because some commands never connect.
        """
        if self.config:
            return self.config.tls_files("client")
        candidates = self.source.candidates
        # A TLS variable shows that the caller means the cluster on the default ports.
        if candidates and not any(name.startswith("RAFTALLOC_TLS_") for name in os.environ):
            raise ConfigError(
                f"you have started several clusters, in {', '.join(map(str, sorted(candidates)))}; "
                f"choose one with --config, config_path or {ENDPOINTS_VARIABLE}, or stop the others, "
                f"as in `{clusters.down_command(candidates[0])}`"
            )
        return find_client_tls(self.endpoints)


DEFAULT_CLUSTER: Final = FoundCluster(DEFAULT_ENDPOINTS, Source("default"))


def find_cluster(
    config_path: str | Path | None = None,
    endpoints: Sequence[str] | None = None,
) -> FoundCluster | None:
    """Return the cluster to use. Without one, a manager is embedded and a command tries the default ports."""
    if config_path is not None:
        return _find_by_file(config_path)
    inherited = split_endpoints(os.environ.get(ENDPOINTS_VARIABLE, ""))
    chosen = inherited if endpoints is None else tuple(endpoints)
    if chosen or endpoints is not None:
        return FoundCluster(chosen, Source("environment" if chosen == inherited else "option"))
    nearest = clusters.find_local_directory()
    if clusters.is_started(nearest):
        with suppress(PermissionError):  # The working directory may be another user's.
            return _find_in(nearest, "local")
    if saved := load_saved_connection():
        return FoundCluster(saved.endpoints, Source("saved", str(connection_path())))
    started = clusters.started_directories()
    if len(started) > 1:
        return FoundCluster(DEFAULT_ENDPOINTS, Source("default", candidates=tuple(started)))
    return _find_in(started[0], "running") if started else None


def find_directory_of(settings: str | Path) -> Path | None:
    """Return the directory of a cluster that includes a file, preferring a started cluster."""
    wanted = Path(settings).resolve()
    directories = [clusters.find_local_directory(), *clusters.recorded_directories()]
    for directory in sorted(directories, key=clusters.is_started, reverse=True):
        with suppress(OSError, ValueError, KeyError, TypeError, ConfigError):
            if wanted in included_files(_config_path(directory)):
                return directory.absolute()
    return None


def outage_adviser(endpoints: Sequence[str]) -> Callable[[], str]:
    """Return a function that gives the current remedy for an outage at the endpoints, or ""."""
    if cluster := clusters.find_known_cluster(endpoints):
        return cluster.outage_remedy
    if tuple(endpoints) == DEFAULT_CLUSTER.endpoints:
        return _advise_without_cluster
    return lambda: _advise_after_down(endpoints)


def included_files(path: Path) -> list[Path]:
    included = Document.read(path).values.get("include", [])
    names = included if isinstance(included, list) else [included]
    return [(path.parent / str(name)).resolve() for name in names]


def split_endpoints(*texts: str) -> tuple[str, ...]:
    return tuple(word for text in texts for word in text.replace(",", " ").split())


def _advise_without_cluster() -> str:
    if clusters.started_directories():
        return ""  # The caller named these ports instead of its cluster's.
    for directory in clusters.recorded_directories():
        if os.path.exists(directory):
            return _restart_advice(directory)
    return "start a cluster with `raftalloc up --detach --register`, or set --endpoint"


def _advise_after_down(endpoints: Sequence[str]) -> str:
    """Advise a caller that names a cluster which the user has taken down."""
    for directory in clusters.recorded_directories():
        with suppress(OSError, ConfigError):
            config = load_connection(directory / clusters.GENERATED_CONFIG)
            if config.endpoints() == tuple(endpoints) and not clusters.is_started(directory):
                return _restart_advice(directory)
    return ""


def _restart_advice(directory: Path) -> str:
    return f"restart the cluster that you stopped with `{clusters.up_command(directory)}`"


def _find_by_file(path: str | Path) -> FoundCluster | None:
    config = load_config(path, embedded=True)
    if not config.replicas:
        directory = find_directory_of(path)
        if directory is None or not clusters.is_started(directory):
            return None
        config = load_config(StartedCluster.load(directory).config.path)
    return FoundCluster(config.endpoints(), Source("config", config.path), config)


def _find_in(directory: Path, kind: str) -> FoundCluster:
    cluster = StartedCluster.load(directory)
    return FoundCluster(cluster.endpoints, Source(kind, str(cluster.directory)))


def _config_path(directory: Path) -> Path:
    if clusters.is_started(directory):
        recorded = read_small_json(directory / clusters.RUN_FILE)["config"]
        return clusters.locate_config(directory, recorded)
    return directory / clusters.GENERATED_CONFIG
