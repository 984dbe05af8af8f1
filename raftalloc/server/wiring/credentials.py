"""Load a replica's TLS credentials and keep them current."""

import hashlib
from typing import TYPE_CHECKING, Final

from raftalloc.security.expiry import system_time_s
from raftalloc.security.names import REPLICA, Identity
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from raftalloc.config import Config
    from raftalloc.runtime.ports import Clock
    from raftalloc.security.inspection import ReplicaCredentials

POLL_SECONDS: Final = 2.0
logger = get_logger(__name__)


def load_credentials(config: Config, replica_id: str) -> ReplicaCredentials | None:
    """Load and validate the TLS files, or return None if TLS is off. Raises ConfigError."""
    files = config.tls_files(replica_id)
    if files is None:
        return None
    # An embedded replica has no use for `cryptography`, which is slow to import.
    from raftalloc.security.inspection import ReplicaCredentials

    return ReplicaCredentials(
        files,
        Identity(config.cluster_id, REPLICA, replica_id),
        config.replica(replica_id).grpc.host,
        system_time_s,
    )


def identify_cluster(config: Config, credentials: ReplicaCredentials | None) -> str:
    """Return an opaque name for the cluster. Its ID is not enough, since every local cluster has the same."""
    authority = credentials.pem.ca if credentials else b""
    return hashlib.sha256(config.cluster_id.encode() + authority).hexdigest()[:16]


async def watch_credentials(credentials: ReplicaCredentials | None, clock: Clock) -> None:
    """Reload the files even if no connection is made, and log an approaching expiry daily."""
    logged = ""
    while credentials is not None:
        credentials.reload(retry=True)
        warning = credentials.expiry_warning()
        if warning and warning != logged:
            logger.warning("certificate needs renewal", what=warning)
        logged = warning
        await clock.sleep(POLL_SECONDS)
