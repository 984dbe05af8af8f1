"""Exchange digests, versions, skipped entries and wall clocks between replicas once a second.

A message is a msgpack map. Unknown keys are ignored for compatibility between versions. Malformed
messages are dropped, since no single message is essential.

    v   software version
    r   highest supported rules version (`rules_support.py`)
    c   state format fingerprint; content digests are comparable only if it matches
    d   [[index, kind, digest], ...]: latest checkpoints (`divergence.py`)
    s   [[index, reason], ...]: skipped entries (`skipped_entries.py`)
    p   a `PauseReport`.
    f   first index in the Raft log
    k   cluster second of a requested content checkpoint, or 0
    w   wall clock, in ms since the epoch (`wall_clocks.py`)
    l   whether disk space is low (`space_guard.py`)
"""

from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final

import msgpack

from raftalloc.core.codec import entries
from raftalloc.core.state.root import State
from raftalloc.service.peers.divergence import CHAIN, CONTENT, DIGEST_BYTES
from raftalloc.service.peers.skipped_entries import PauseReport
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.service.fsm.wall_clocks import WallClocks
    from raftalloc.service.peers.divergence import DivergenceDetector
    from raftalloc.service.peers.rules_support import RulesSupport
    from raftalloc.service.peers.skipped_entries import SkipCoordinator

logger = get_logger(__name__)

GOSSIP_BYTES_MAX: Final = 16 << 10
CHECKPOINTS_MAX: Final = 64


class Gossip:
    """Builds outgoing gossip messages and dispatches incoming ones."""

    def __init__(
        self,
        *,
        digests: DivergenceDetector,
        skips: SkipCoordinator,
        clocks: WallClocks,
        rules: RulesSupport,
        version: str,
    ) -> None:
        self.peers_low_on_space: set[str] = set()
        """The peers whose last message reported low disk space."""
        self.is_low_on_space: Callable[[], bool] = lambda: False
        self.digests = digests
        self.skips = skips
        self.rules = rules
        self._version = version
        self._clocks = clocks
        self._state_format = state_format_fingerprint()

    def build_message(self) -> bytes:
        """Run periodic checks and build the message to broadcast. Called once a second."""
        self.digests.resolve_disputes()
        self.skips.adopt_majority_marks()
        return _pack(
            {
                "v": self._version,
                "r": self.rules.local,
                "c": self._state_format,
                "d": [list(row) for row in self.digests.recent_digests()],
                "s": [list(row) for row in self.skips.local_marks().items()],
                "p": list(self.skips.pause_report()),
                "f": self.skips.first_index(),
                "k": self.digests.requested_second,
                "w": self._clocks.local_ms(),
                "l": self.is_low_on_space(),
            }
        )

    def receive(self, replica_id: str, data: bytes) -> None:
        """Process a peer's message."""
        try:
            payload = _unpack(data)
            self.rules.record(replica_id, int(payload["r"]))
            checkpoints = _parse_checkpoints(payload["d"])
            skips = {int(index): str(reason) for index, reason in payload["s"]}
            report = _parse_pause_report(payload["p"])
            first_index, requested_second = int(payload["f"]), int(payload["k"])
            self._clocks.record(replica_id, int(payload["w"]))
            is_low_on_space = payload["l"]
            is_same_format = payload["c"] == self._state_format
        except (ValueError, KeyError, TypeError) as error:
            logger.warning(
                "dropped malformed gossip message", replica=replica_id, reason=repr(error)
            )
            return
        if is_low_on_space:
            self.peers_low_on_space.add(replica_id)
        else:
            self.peers_low_on_space.discard(replica_id)
        last_index = max([index for index, _, _ in checkpoints], default=0)
        self.skips.receive_pause_report(replica_id, report)
        self.skips.receive(
            replica_id, skips, range(first_index, last_index + 1) if first_index else range(0)
        )
        self.digests.schedule_checkpoint(requested_second)
        for index, kind, digest in checkpoints:
            if kind == CHAIN or is_same_format:
                self.digests.receive(replica_id, index, kind, digest)


def state_format_fingerprint() -> bytes:
    """Return 8 bytes that identify this build's state serialization format."""
    return blake2b(entries.encode_state(State.genesis()), digest_size=8).digest()


def _pack(payload: dict[str, Any]) -> bytes:
    packed: bytes = msgpack.packb(payload, use_bin_type=True)
    return packed


def _unpack(data: bytes) -> dict[str, Any]:
    """Decode a message. Raises `ValueError` or `TypeError` if it is malformed."""
    if len(data) > GOSSIP_BYTES_MAX:
        raise ValueError(f"message too large: {len(data)} bytes")
    try:
        payload = msgpack.unpackb(data, raw=False)
    except msgpack.UnpackException as error:
        raise ValueError(repr(error)) from error
    if not isinstance(payload, dict):
        raise TypeError("message is not a map")
    return payload


def _parse_pause_report(payload: Any) -> PauseReport:
    """Validate a pause report. Raises `ValueError` or `TypeError` if it is malformed."""
    applied_index, requested, marked, completed, *_ = payload
    return PauseReport(
        int(applied_index), int(requested), [*map(int, marked)], [*map(int, completed)]
    )


def _parse_checkpoints(payload: Any) -> list[tuple[int, int, bytes]]:
    """Validate a checkpoint list. Raises `ValueError` or `TypeError` if it is malformed."""
    checkpoints: list[tuple[int, int, bytes]] = []
    for index, kind, digest in payload:
        is_valid = isinstance(index, int) and index > 0 and kind in (CHAIN, CONTENT)
        if not is_valid or not isinstance(digest, bytes) or len(digest) != DIGEST_BYTES:
            raise ValueError("invalid checkpoint")
        checkpoints.append((index, kind, digest))
    return checkpoints[:CHECKPOINTS_MAX]
