"""The common job on other systems, each used idiomatically: one round trip, native batching and durable writes.

The servers come from Debian's packages, and each runs in its own directory.
"""

from typing import TYPE_CHECKING, Final

from tools.bench.peers import (
    etcd,
    etcd_batches,
    postgresql,
    postgresql_batches,
    redis,
    redis_batches,
    slurm,
)

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping, Sequence

    from tools.bench.peers.accounts import Audited
    from tools.bench.peers.peer import Peer

PEERS: Final[Mapping[str, Peer]] = {
    each.PEER.name: each.PEER for each in (redis, postgresql, etcd, slurm)
}
BATCHES: Final[Mapping[str, Callable[[Sequence[int], int, int], Awaitable[Audited]]]] = {
    "redis": redis_batches.connect,
    "postgresql": postgresql_batches.connect,
    "etcd": etcd_batches.connect,
}
"""Connect functions of the peers that support batches. They take the ports, callers and batch size."""
