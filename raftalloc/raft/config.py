"""Raft settings and address validation."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftalloc.errors import ConfigError
from raftalloc.security.names import is_dialable, is_loopback

if TYPE_CHECKING:
    from collections.abc import Mapping


@dataclass(frozen=True, slots=True)
class Timing:
    """Raft timeouts and size limits.

    Attributes:
        election_max_ms: Maximum election timeout, and also the check-quorum timeout.
        segment_bytes: Size to which WAL segments grow.
        tail_entries, tail_bytes: Limits on the log kept before a snapshot for slow followers.
        chunk_bytes: Snapshot bytes per message.
        unapplied_entries_max, unapplied_bytes_max: Limits on committed entries waiting for a slow
        event store. A follower that exceeds either stops accepting entries.
    """

    heartbeat_ms: int = 50
    election_min_ms: int = 300
    election_max_ms: int = 600
    entry_bytes_max: int = 8 << 20
    segment_bytes: int = 64 << 20
    tail_entries: int = 10_000
    tail_bytes: int = 64 << 20
    chunk_bytes: int = 256 << 10
    unapplied_entries_max: int = 20_000
    unapplied_bytes_max: int = 64 << 20


DEFAULT_TIMING: Final = Timing()


def check_timing(timing: Timing) -> None:
    """Raise `ConfigError` unless the election timeouts leave time for heartbeats to arrive."""
    if timing.election_min_ms <= 3 * timing.heartbeat_ms:
        raise ConfigError(
            f"election_min_ms {timing.election_min_ms} must be greater than three heartbeats "
            f"({timing.heartbeat_ms} ms each)"
        )
    if timing.election_max_ms <= timing.election_min_ms:
        raise ConfigError(
            f"election_max_ms {timing.election_max_ms} must be greater than "
            f"election_min_ms {timing.election_min_ms}"
        )


def check_addresses(peers: Mapping[str, tuple[str, int]], *, has_tls: bool) -> None:
    """Require distinct names or unicast addresses, loopback unless TLS is on, or raise `ConfigError`."""
    for replica_id, (host, port) in peers.items():
        if not is_dialable(host):
            raise ConfigError(
                f"replica {replica_id}: Raft host {host!r} is invalid, wildcard or multicast; "
                "use an address that the other replicas can connect to"
            )
        if not is_loopback(host) and not has_tls:
            raise ConfigError(
                f"replica {replica_id}: Raft host {host} is not a loopback address, "
                'so TLS is required; set [tls] mode = "mutual"'
            )
        if not 1 <= port <= 65_535:
            raise ConfigError(f"replica {replica_id}: Raft port {port} must be in 1..65535")
    if len(set(peers.values())) != len(peers):
        raise ConfigError("two replicas have the same Raft address; give each its own port")
