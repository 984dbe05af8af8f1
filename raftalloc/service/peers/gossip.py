"""Exchange digests, versions and skipped entries between replicas once a second.

A message is a msgpack map. Unknown keys are ignored for compatibility between versions. Malformed
messages are dropped, since no single message is essential.

    v   software version
    r   highest supported rules version
    c   state format fingerprint; content digests are comparable only if it matches
    d   [[index, kind, digest], ...]: latest checkpoints (`divergence.py`)
    s   [[index, reason], ...]: skipped entries (`skipped_entries.py`)
    f   first index in the Raft log
    k   cluster second of a requested content checkpoint, or 0
"""

from __future__ import annotations

from dataclasses import dataclass
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final

import msgpack

from raftalloc.core.codec import entries
from raftalloc.core.state.root import RULES_VERSION, State
from raftalloc.service.peers.divergence import CHAIN, CONTENT, DIGEST_BYTES
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.service.peers.divergence import Digests
    from raftalloc.service.peers.skipped_entries import Skips

logger = get_logger(__name__)

GOSSIP_BYTES_MAX: Final = 16 << 10
CHECKPOINTS_MAX: Final = 64


@dataclass(frozen=True, slots=True)
class Peer:
    """The software and rules versions that a peer last reported."""

    version: str
    rules: int


class Gossip:
    """Builds outgoing gossip messages and dispatches incoming ones."""

    def __init__(self, *, digests: Digests, skips: Skips, version: str) -> None:
        self.peers: dict[str, Peer] = {}
        """Versions by replica id, for peers that have reported since this process started."""
        self.digests = digests
        self.skips = skips
        self._version = version
        self._writing = writing()

    def without_rules(self, version: int, members: Iterable[str]) -> list[str]:
        """Return the members that have not reported support for a rules version."""
        return sorted(
            name for name in members if name not in self.peers or self.peers[name].rules < version
        )

    def say(self) -> bytes:
        """Run periodic checks and build the message to broadcast. Called once a second."""
        self.digests.look()
        self.skips.look()
        return _pack(
            {
                "v": self._version,
                "r": RULES_VERSION,
                "c": self._writing,
                "d": [list(each) for each in self.digests.newest()],
                "s": [list(each) for each in self.skips.known().items()],
                "f": self.skips.first_index(),
                "k": self.digests.wanted_second,
            }
        )

    def hear(self, replica_id: str, data: bytes) -> None:
        """Process a peer's message."""
        try:
            said = _unpack(data)
            self.peers[replica_id] = Peer(str(said["v"]), int(said["r"]))
            checkpoints = _checkpoints(said["d"])
            skips = {int(index): str(why) for index, why in said.get("s", [])}
            first, wanted = int(said.get("f", 0)), int(said.get("k", 0))
        except (ValueError, KeyError, TypeError) as error:
            logger.warning(
                "dropped malformed gossip message", replica=replica_id, reason=repr(error)
            )
            return
        reached = max([index for index, _, _ in checkpoints], default=0)
        self.skips.hear(replica_id, skips, range(first, reached + 1) if first else range(0))
        self.digests.mark(wanted)
        for index, sort, digest in checkpoints:
            if sort == CHAIN or said.get("c") == self._writing:
                self.digests.hear(replica_id, index, sort, digest)


def writing() -> bytes:
    """Return 8 bytes that identify this build's state serialization format."""
    return blake2b(entries.encode_state(State.genesis()), digest_size=8).digest()


def _pack(said: dict[str, Any]) -> bytes:
    packed: bytes = msgpack.packb(said, use_bin_type=True)
    return packed


def _unpack(data: bytes) -> dict[str, Any]:
    """Decode a message. Raises `ValueError` or `TypeError` if it is malformed."""
    if len(data) > GOSSIP_BYTES_MAX:
        raise ValueError(f"message too large: {len(data)} bytes")
    try:
        said = msgpack.unpackb(data, raw=False)
    except msgpack.UnpackException as error:
        raise ValueError(repr(error)) from error
    if not isinstance(said, dict):
        raise TypeError("message is not a map")
    return said


def _checkpoints(said: Any) -> list[tuple[int, int, bytes]]:
    """Validate a checkpoint list. Raises `ValueError` or `TypeError` if it is malformed."""
    found: list[tuple[int, int, bytes]] = []
    for index, sort, digest in said:
        well = isinstance(index, int) and index > 0 and sort in (CHAIN, CONTENT)
        if not well or not isinstance(digest, bytes) or len(digest) != DIGEST_BYTES:
            raise ValueError("invalid checkpoint")
        found.append((index, sort, digest))
    return found[:CHECKPOINTS_MAX]
