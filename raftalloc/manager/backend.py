"""Choose and open what a manager talks to: a cluster, or a replica in this process.

Either comes with a background thread. An embedded replica runs on that thread, so that it keeps
renewing leases while the application's loop is blocked. Opening and closing block.
"""

import atexit
import os
import shlex
import threading
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar

from raftalloc.base.installation import require_complete
from raftalloc.client.client import Client, expect_cluster, explain_outages, observe_calls
from raftalloc.client.rpc.fork import FORK_GUARD
from raftalloc.client.rpc.loop_thread import LoopThread
from raftalloc.client.rpc.threaded import ThreadedTransport
from raftalloc.config import clusters, discovery, load_config
from raftalloc.config.options import EMBEDDED_REPLICA, Config
from raftalloc.errors import ConfigError, DataDirectoryError, InvalidRequest
from raftalloc.manager.embedded_data import default_directory, is_in_use, set_aside_command
from raftalloc.manager.machine_claim import ClaimingTransport, MachineClaim
from raftalloc.manager.missing_cluster import AdvisingTransport
from raftalloc.manager.setup_guard import refuse_setup

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.client.rpc.transport import Transport
    from raftalloc.security.files import TlsFiles


@dataclass(frozen=True, slots=True)
class Target:
    """The connection arguments of `ResourceManager`."""

    config_path: str | None
    endpoints: Sequence[str] | None
    data_dir: str | None
    tls: TlsFiles | str | None
    token: str | None = field(default=None, repr=False)
    found_in: str = ""
    """The directory of a cluster that the manager was not given, but found elsewhere. Copies and forks keep it."""


def find_cluster(target: Target) -> Target | None:
    """Resolve a target to a cluster's endpoints and credentials. Return None for an embedded one."""
    if target.data_dir is not None:
        if target.config_path and load_config(target.config_path, embedded=True).replicas:
            problem = f"is for an embedded replica, but {target.config_path} lists replicas"
            raise InvalidRequest("data_dir", problem, "pass only one of config_path and data_dir")
        return None
    try:
        found = discovery.find_cluster(target.config_path, target.endpoints)
    except ConfigError, OSError:
        if target.config_path is None and _has_embedded_data():
            return None  # The program does not depend on the damaged cluster.
        raise
    if found is None or (not found.source.is_explicit and _has_embedded_data()):
        return None
    # Explicit endpoints stay as they were given, for the client to validate.
    endpoints = target.endpoints or found.endpoints
    found_in = found.source.path if found.source.is_elsewhere else target.found_in
    return Target(None, endpoints, None, target.tls or found.tls(), target.token, found_in)


def lacks_cluster(target: Target) -> bool:
    """Return whether an embedded target would have used the user's cluster, had there been one."""
    if target.config_path is not None or target.data_dir is not None:
        return False
    try:
        return discovery.find_cluster() is None
    except ConfigError, OSError:
        return False


def _has_embedded_data() -> bool:
    return is_in_use(default_directory())


def open_backend(target: Target) -> ClusterBackend | EmbeddedBackend:
    """Open the explicit target, else the user's cluster, else the default directory."""
    if cluster := find_cluster(target):
        return ClusterBackend(cluster)
    require_complete(
        "an embedded replica", "use a cluster through `raftalloc connect` or endpoints"
    )
    config = None if target.config_path is None else load_config(target.config_path, embedded=True)
    if config is not None:
        directory = Path(target.data_dir or config.data_directory(EMBEDDED_REPLICA))
    elif target.data_dir is not None:
        directory = Path(target.data_dir)
    else:
        directory = default_directory()
    if target.data_dir is None:
        _check_no_cluster(directory.absolute(), config.path if config else "")
    return _open_embedded(target, directory, config)


def _check_no_cluster(directory: Path, config_path: str) -> None:
    """Refuse an embedded replica beside a cluster, because both could grant the same unit."""
    to_stay_private = f"To keep a private allocator, pass data_dir={str(directory)!r}"
    if config_path and (stopped := discovery.find_directory_of(config_path)):
        raise ConfigError(
            f"the cluster of {config_path} is down, and an embedded allocator would not know its allocations "
            f"and usage; to use the cluster, run `{clusters.up_command(stopped)}`. {to_stay_private}"
        )
    try:
        found = discovery.find_cluster()
    except ConfigError, OSError:
        return  # The program does not depend on the damaged cluster.
    if found is not None:
        cluster = "a cluster that you started" if found.source.candidates else found.source
        raise ConfigError(
            f"this manager would use the embedded data in {directory} instead of {cluster}, and neither knows "
            f"the other's grants; {_sharing_remedy(directory, config_path)}. {to_stay_private}"
        )


def _sharing_remedy(directory: Path, config_path: str) -> str:
    if config_path:
        file = shlex.quote(os.path.abspath(config_path))
        return (
            "to use that cluster, create the manager with its endpoints or its own config_path "
            f"(its administrator can add your settings with `raftalloc apply --all -f {file}`)"
        )
    command = set_aside_command(directory)
    return f"to use that cluster, set this program's embedded data aside with `{command}`"


def _open_embedded(target: Target, directory: Path, config: Config | None) -> EmbeddedBackend:
    if target.token:
        raise InvalidRequest("token", "is for a cluster", "pass endpoints as well, or omit it")
    try:
        return EmbeddedBackend.share(directory, config)
    except DataDirectoryError as error:
        if config is None or not isinstance(error.__cause__, BlockingIOError):
            raise
        # The directory is locked. The general advice would start a cluster without the file's set-up.
        change = "" if target.data_dir is None else " without data_dir"
        raise DataDirectoryError(
            f"{str(error).rpartition('; ')[0]}; to share one allocator between processes, stop that "
            f"one, run `{clusters.create_command(config.path)}`, and start the programs again{change}"
        ) from error.__cause__


class ClusterBackend:
    """Replicas that are reached over gRPC."""

    def __init__(self, cluster: Target) -> None:
        FORK_GUARD.check()
        self.cluster = cluster
        self._adviser = discovery.outage_adviser(cluster.endpoints or ())
        self.thread = LoopThread()

    def create_client(self, timeout: float) -> Client:
        cluster = self.cluster
        client = Client(
            cluster.endpoints or (), tls=cluster.tls, timeout=timeout, token=cluster.token
        )
        explain_outages(client, self._adviser)
        expect_cluster(client, lambda: clusters.find_known_cluster(cluster.endpoints or ()))
        if cluster.found_in:
            observe_calls(client, partial(refuse_setup, cluster.found_in, cluster.endpoints or ()))
        return client

    def close(self) -> None:
        self.thread.stop()


class EmbeddedBackend:
    """A replica that all managers of one data directory in this process share."""

    _open: ClassVar[dict[tuple[int, Path], EmbeddedBackend]] = {}
    """By process ID and directory: a forked child cannot use its parent's replicas."""
    _lock: ClassVar = threading.Lock()

    @classmethod
    def share(cls, data_dir: str | Path, config: Config | None = None) -> EmbeddedBackend:
        """Return the directory's replica, opening it if needed. Match each call with `close`."""
        directory = Path(data_dir).resolve()
        with cls._lock:
            backend = cls._open.get((os.getpid(), directory))
            if backend is None:
                backend = cls._open[os.getpid(), directory] = cls(directory, config)
            elif not directory.exists():
                raise DataDirectoryError(
                    f"{directory}: was deleted while open; close the earlier manager, or restart Python"
                )
            elif config is not None:
                backend.thread.block_on(backend._replica.apply(config))
            backend._users += 1
            return backend

    def __init__(self, directory: Path, config: Config | None) -> None:
        from raftalloc.server.embedded import EmbeddedReplica, open_embedded

        self._directory = directory
        self._users = 0
        self._stays_open = False
        self._config_path = config.path if config else ""
        self.claim = MachineClaim(directory)
        self.thread = LoopThread()
        try:
            self._replica = self.thread.block_on(
                open_embedded(directory, config=config), EmbeddedReplica.close
            )
        except BaseException:
            self.thread.stop()
            raise

    def create_client(
        self, timeout: float, *, lacks_cluster: bool = False, is_private: bool = True
    ) -> Client:
        """Create a client for the current event loop."""
        direct: Transport = self._replica.transport
        if not is_private:
            direct = ClaimingTransport(direct, self.claim)
        if lacks_cluster:
            direct = AdvisingTransport(direct)
        transport = direct if self.thread.is_current else ThreadedTransport(direct, self.thread)
        return Client(transport=transport, timeout=timeout)

    async def claim_machine(self) -> None:
        """Become this machine's only allocator until `close`. Run this on `thread`."""
        await self.claim.take_for_machine(_sharing_remedy(self._directory, self._config_path))

    def keep_open(self) -> None:
        """Stay open until the program exits, so that its next manager need not recover the data."""
        with self._lock:
            if not self._stays_open:
                self._stays_open = True
                self._users += 1
                atexit.register(self.close)

    def close(self) -> None:
        if self.thread.is_inherited:
            return
        with self._lock:
            self._users -= 1
            if self._users:
                return
            del self._open[os.getpid(), self._directory]
            try:
                self.thread.block_on(self._replica.close())
            finally:
                self.thread.stop()
                self.claim.close()
