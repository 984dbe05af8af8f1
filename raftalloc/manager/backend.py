"""Choose and open what a manager talks to: a cluster, or a replica in this process.

Either comes with a background thread. An embedded replica runs on that thread, so that it keeps
renewing leases while the application's loop is blocked. Opening and closing block.
"""

from __future__ import annotations

import os
import threading
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar

from raftalloc.agent.allocators import find_cluster_of
from raftalloc.base.installation import require_complete
from raftalloc.client.client import Client
from raftalloc.client.rpc.fork import FORK_GUARD
from raftalloc.client.rpc.loop_thread import LoopThread
from raftalloc.client.rpc.threaded import ThreadedTransport
from raftalloc.config import find_client_tls, load_config, load_connection
from raftalloc.config.clients import ENDPOINTS_VARIABLE
from raftalloc.config.options import EMBEDDED_REPLICA, Config, Storage
from raftalloc.config.user import load_saved_connection
from raftalloc.errors import DataDirectoryError, InvalidRequest
from raftalloc.manager.machine_claim import MachineClaim, up_command

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.security.files import TlsFiles


@dataclass(frozen=True, slots=True)
class Target:
    """The connection arguments of `ResourceManager`."""

    config_path: str | None
    endpoints: Sequence[str] | None
    data_dir: str | None
    tls: TlsFiles | str | None
    token: str | None = field(default=None, repr=False)


def find_cluster(target: Target) -> Target | None:
    """Resolve a target to a cluster's endpoints and credentials. Return None for an embedded one."""
    if target.config_path is not None:
        config = load_config(target.config_path, embedded=True)
        if not config.replicas:
            running = target.data_dir is None and find_cluster_of(target.config_path)
            if not running:
                return None
            config = load_connection(running)
        if target.data_dir is not None:
            problem = f"is for an embedded replica, but {config.path} lists replicas"
            raise InvalidRequest("data_dir", problem, "pass only one of config_path and data_dir")
        tls = target.tls or config.tls_files("client")
        return Target(None, config.endpoints(), None, tls, target.token)
    if target.data_dir is not None:
        return None
    endpoints = target.endpoints
    if endpoints is None:
        endpoints = os.environ.get(ENDPOINTS_VARIABLE, "").replace(",", " ").split() or None
    if endpoints is None:
        # A program with embedded data keeps it, whichever cluster its user joins later.
        saved = None if _has_embedded_data() else load_saved_connection()
        if saved is None:
            return None
        endpoints = saved.endpoints
    return Target(None, endpoints, None, target.tls or find_client_tls(endpoints), target.token)


def _has_embedded_data() -> bool:
    base = Path(Storage().data_dir)
    # An early release stored its data in `base` itself.
    return os.path.exists(base / EMBEDDED_REPLICA) or os.path.exists(base / "identity.json")


def open_backend(target: Target) -> ClusterBackend | EmbeddedBackend:
    """Open the explicit target, else the user's cluster, else the default directory."""
    if cluster := find_cluster(target):
        return ClusterBackend(cluster)
    require_complete(
        "an embedded replica", "use a cluster through `raftalloc connect` or endpoints"
    )
    if target.config_path is not None:
        config = load_config(target.config_path, embedded=True)
        directory = target.data_dir or config.data_directory(EMBEDDED_REPLICA)
        return _open_embedded(target, directory, config)
    if target.data_dir is not None:
        return _open_embedded(target, target.data_dir)
    # Import lazily, so that remote clients do not load Raft and RocksDB.
    from raftalloc.server.embedded import default_data_directory

    return _open_embedded(target, default_data_directory())


def _open_embedded(
    target: Target, directory: str | Path, config: Config | None = None
) -> EmbeddedBackend:
    if target.token:
        raise InvalidRequest("token", "is for a cluster", "pass endpoints as well, or omit it")
    try:
        backend = EmbeddedBackend.share(directory, config)
    except DataDirectoryError as error:
        if config is None or not isinstance(error.__cause__, BlockingIOError):
            raise
        # The directory is locked. The general advice would start a cluster without the file's set-up.
        change = "" if target.data_dir is None else " without data_dir"
        raise DataDirectoryError(
            f"{str(error).rpartition('; ')[0]}; to share one allocator between processes, stop that "
            f"one, run `{up_command(config.path)}`, and start the programs again{change}"
        ) from error.__cause__
    if target.data_dir is None:  # An explicit directory is private on purpose, as in a test.
        backend.machine_claim.make()
    return backend


class ClusterBackend:
    """Replicas that are reached over gRPC."""

    def __init__(self, cluster: Target) -> None:
        FORK_GUARD.check()
        self.cluster = cluster
        self.thread = LoopThread()

    def create_client(self, timeout: float) -> Client:
        cluster = self.cluster
        return Client(
            cluster.endpoints or (), tls=cluster.tls, timeout=timeout, token=cluster.token
        )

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
        self.machine_claim = MachineClaim(directory, config.path if config else "")
        self.thread = LoopThread()
        try:
            self._replica = self.thread.block_on(
                open_embedded(directory, config=config), EmbeddedReplica.close
            )
        except BaseException:
            self.thread.stop()
            raise

    def create_client(self, timeout: float) -> Client:
        """Create a client for the current event loop."""
        direct = self._replica.transport
        transport = direct if self.thread.is_current else ThreadedTransport(direct, self.thread)
        return Client(transport=transport, timeout=timeout)

    def close(self) -> None:
        with self._lock:
            self._users -= 1
            if self._users:
                return
            del self._open[os.getpid(), self._directory]
            self.machine_claim.withdraw()
            try:
                self.thread.block_on(self._replica.close())
            finally:
                self.thread.stop()
