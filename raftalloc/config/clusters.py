"""The clusters that the user has started or joined, and the remedy for an outage of each.

A cluster is *started* from `raftalloc up` until `down` or Ctrl-C: its directory then has a run file. A crash
or a reboot leaves that file, so a started cluster whose replicas are not running is in an outage.
"""

import os
import re
import shlex
from contextlib import suppress
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.base.small_files import read_small_json
from raftalloc.base.sockets import is_port_free
from raftalloc.config.load import load_connection
from raftalloc.config.user import load_cluster_records, load_saved_connection
from raftalloc.errors import ConfigError, DataDirectoryError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from raftalloc.config.options import Config
    from raftalloc.config.user import SavedConnection
    from raftalloc.security.files import TlsFiles

LOCAL_DIRECTORY: Final = "local"
RUN_FILE: Final = "run.json"
GENERATED_CONFIG: Final = "group.toml"
CONFIG_PATH_FILE: Final = "config-path"


@dataclass(frozen=True, slots=True)
class StartedCluster:
    """A cluster from `raftalloc up`. `config` has only the options that clients need."""

    directory: Path
    config: Config

    @classmethod
    def load(cls, directory: Path) -> StartedCluster:
        """Read a started cluster. Raises ConfigError, DataDirectoryError or OSError."""
        path = directory / RUN_FILE
        try:
            config_path = locate_config(directory, read_small_json(path)["config"])
        except (ValueError, KeyError, TypeError) as error:
            raise DataDirectoryError(
                f"{path} is damaged ({error}); remove it if none of its replicas are running"
            ) from error
        try:
            return cls(directory.absolute(), load_connection(config_path))
        except ConfigError as error:
            raise ConfigError(
                f"{error} (your cluster in {directory.absolute()} needs this file; "
                f"to give up that cluster, run `{down_command(directory)}`)"
            ) from error

    @property
    def endpoints(self) -> tuple[str, ...]:
        return self.config.endpoints()

    @property
    def tls(self) -> TlsFiles | None:
        return self.config.tls_files("client")

    def is_stopped(self) -> bool:
        """Return whether too few replicas are listening to form a quorum."""
        addresses = [replica.listen_addresses()["raft"] for replica in self.config.replicas]
        stopped_count = sum(is_port_free(each.host, each.port) for each in addresses)
        return 2 * stopped_count >= len(addresses)

    def outage_remedy(self) -> str:
        """Return the ways to restart the cluster and to do without it, or "" if it is running."""
        restart = self.restart_remedy()
        if not (restart and is_started(self.directory)):  # A client can outlive `down`.
            return restart
        down = down_command(self.directory)
        return f"{restart}. If you no longer need it, let its work end and run `{down}`"

    def restart_remedy(self) -> str:
        """Return the way to restart the cluster, or "" if it is running."""
        if not self.is_stopped():
            return ""
        command = up_command(self.directory)
        return f"the cluster in {self.directory} is stopped; restart it with `{command}`"


def locate_config(directory: Path, recorded: str) -> Path:
    """Return the current path of the configuration that a run file names."""
    path = Path(recorded)
    generated = directory.resolve() / GENERATED_CONFIG
    is_generated = path.name == generated.name and not os.path.exists(directory / CONFIG_PATH_FILE)
    # Another project may have taken the old path.
    return generated if is_generated and os.path.exists(generated) else follow_move(directory, path)


def follow_move(directory: Path, path: Path) -> Path:
    """Return a file's new path if it has moved with a cluster's directory or its parent, else `path`."""
    directory = directory.resolve()
    vanished = (folder for folder in reversed(path.parents) if not os.path.exists(folder))
    for old_folder, new_folder in product(vanished, (directory, directory.parent)):
        moved = new_folder / path.relative_to(old_folder)
        with suppress(OSError):
            # Others may be able to write to the parent, as to /tmp.
            if moved.stat().st_uid == directory.stat().st_uid:
                return moved
    return path


def create_command(settings: str | Path) -> str:
    """Return the command that starts a cluster which the managers of a file then share."""
    return f"raftalloc up --detach --config {shlex.quote(os.path.abspath(settings))}"


def up_command(directory: Path) -> str:
    return f"raftalloc up --detach -d {shlex.quote(str(directory.absolute()))}"


def down_command(directory: Path) -> str:
    return f"raftalloc down -d {shlex.quote(str(directory.absolute()))}"


def is_started(directory: Path) -> bool:
    return os.path.exists(directory / RUN_FILE)


def find_local_directory() -> Path:
    """Return the nearest `local` directory with a started cluster, searching upwards, else ./local.

    Above the working directory, only the user's own clusters count. Otherwise anyone who can write
    to a shared parent, such as /tmp, could redirect commands.
    """
    here = Path(LOCAL_DIRECTORY)
    if not is_started(here) and not os.path.exists(here / GENERATED_CONFIG):
        for parent in Path.cwd().parents:
            with suppress(OSError):
                if (parent / here / RUN_FILE).stat().st_uid == os.geteuid():
                    return parent / here
    return here


def recorded_directories() -> list[Path]:
    """Return the directories in which the user has run `up`, latest first."""
    return [Path(record.directory) for record in load_cluster_records()]


def started_directories() -> list[Path]:
    """Return the directories of the user's started clusters, latest first."""
    return list(filter(is_started, recorded_directories()))


def known_clusters() -> Iterator[StartedCluster | SavedConnection]:
    """Yield the nearest cluster, the joined one, and the other started ones.

    Damaged ones are skipped, because they must not stop calls to the others.
    """
    nearest = find_local_directory()
    yield from _load_if_intact(nearest)
    with suppress(ConfigError):
        if saved := load_saved_connection():
            yield saved
    for directory in started_directories():
        if directory != nearest.resolve():
            yield from _load_if_intact(directory)


def clusters_at(endpoints: Collection[str]) -> Iterator[StartedCluster | SavedConnection]:
    """Yield the known clusters that have any of the endpoints."""
    wanted = _normalize(endpoints)
    return (each for each in known_clusters() if wanted & _normalize(each.endpoints))


def find_known_cluster(endpoints: Collection[str]) -> StartedCluster | SavedConnection | None:
    """Return the known cluster at the endpoints, as a started one only if the user can restart it."""
    joined = None
    for cluster in clusters_at(endpoints):
        if not isinstance(cluster, StartedCluster):
            joined = cluster
        elif os.access(cluster.directory, os.W_OK):
            return cluster
    return joined


def _load_if_intact(directory: Path) -> Iterator[StartedCluster]:
    with suppress(OSError, ConfigError, DataDirectoryError):
        yield StartedCluster.load(directory)


def _normalize(endpoints: Collection[str]) -> set[str]:
    """Fold the case of host names, and expand `localhost` to the loopback addresses."""
    return {
        re.sub(r"^localhost:", f"{host}:", endpoint.lower())
        for endpoint in endpoints
        for host in ("127.0.0.1", "[::1]")
    }
