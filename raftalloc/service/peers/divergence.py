"""Detect state divergence by comparing replicas' digests at the same log index.

A bit flip or nondeterministic bug would otherwise leave a replica serving incorrect state. Replicas
gossip digests taken at common checkpoints:

- Chain: the existing hash of all entries and events, at the first entry of each cluster second.
- Content: an O(state) hash, when the index passes a multiple of `CONTENT_ENTRIES` and at the first
  entry of a requested second.

A replica that differs from a majority has diverged. If no majority emerges within
`DISPUTE_TIMEOUT_SECONDS`, even among the replicas that reported, all that disagree stop.

A corrupt leader could create a corrupt majority by sending snapshots. `SnapshotVerifier` therefore
holds a snapshot back until a majority of voters match both of the leader's digests at or after its
index. If necessary, it requests a checkpoint through gossip and forces an entry each second. After
`VERIFY_TIMEOUT_SECONDS` without a dispute, the snapshot is sent anyway: the peers are down or run
an incomparable version, and the cluster must still make progress.

A diverged replica marks its directory. Its process stays up to report the cause, since a supervisor
would simply restart it.
"""

from collections import Counter
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, Final

from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    from raftalloc.core.state.root import State
    from raftalloc.runtime.ports import Clock
    from raftalloc.service.fsm.engine import Engine
    from raftalloc.service.fsm.snapshotter import SerializedState

logger = get_logger(__name__)

CHAIN: Final = 0
CONTENT: Final = 1
DIGEST_KIND_NAMES: Final = {CHAIN: "chain", CONTENT: "content"}
CHAIN_INTERVAL_MS: Final = 1000
CONTENT_ENTRIES: Final = 10_000
DISPUTE_TIMEOUT_SECONDS: Final = 5.0
"""Time to wait for a majority to resolve a mismatch. Replicas gossip once a second."""
DIGEST_BYTES: Final = 16
SCHEDULE_AHEAD_SECONDS_MAX: Final = 10
LOCAL_CHECKPOINTS_MAX: Final = 1024
PEER_CHECKPOINTS_MAX: Final = 256
"""Checkpoints that peers have reported and for which this replica has no digest."""
GOSSIP_CHAIN_DIGESTS: Final = 6
GOSSIP_CONTENT_DIGESTS: Final = 16
"""More than one second's content checkpoints, because a majority needs reports for one index."""

VERIFY_TIMEOUT_SECONDS: Final = 8.0
CHECKPOINT_LEAD_SECONDS: Final = 2
"""Lead time for a requested checkpoint, in cluster seconds. Replicas gossip once a second."""
POLL_IDLE_SECONDS: Final = 2.0
"""Restart the verification timeout if `can_send` has not been polled for this long."""

Checkpoint = tuple[int, int]
"""(log index, `CHAIN` or `CONTENT`)."""


@dataclass(frozen=True, slots=True)
class Divergence:
    """Evidence that this replica diverged. `others` maps disagreeing peers to their hex digests."""

    index: int
    sort: str
    own: str
    others: Mapping[str, str]
    by_majority: bool

    def __str__(self) -> str:
        """Describe the mismatch in one sentence."""
        peer_digests = ", ".join(
            f"{digest} on {name}" for name, digest in sorted(self.others.items())
        )
        basis = "a majority" if self.by_majority else "no majority agrees on either"
        return f"the {self.sort} digest at index {self.index} is {self.own} here, and {peer_digests} ({basis})"


class DigestVerdict(Enum):
    """The result of comparing the local digest with peers' digests at one checkpoint."""

    AGREED = "a majority matches the local digest"
    OTHERS_DIFFER = "a majority matches the local digest, but a peer differs"
    DIFFERS = "a majority has a different digest"
    DISPUTED = "digests differ and there is no majority yet"
    PENDING = "digests match, but too few replicas have reported"


def compare_digests(local: bytes, others: Mapping[str, bytes], quorum: int) -> DigestVerdict:
    """Compare `local` with digests keyed by peer id. `quorum` equal digests form a majority."""
    counts = Counter([local, *others.values()])
    agreed = counts[local] >= quorum
    if len(counts) == 1:
        return DigestVerdict.AGREED if agreed else DigestVerdict.PENDING
    if agreed:
        return DigestVerdict.OTHERS_DIFFER
    return DigestVerdict.DIFFERS if max(counts.values()) >= quorum else DigestVerdict.DISPUTED


@dataclass(slots=True)
class _Dispute:
    """Checkpoints whose digests differ without a majority, and when the dispute began."""

    since: float = 0.0
    checkpoints: set[Checkpoint] = field(default_factory=set)


class DivergenceDetector:
    """Compares local and peer digests. Event loop only; peer input never raises an exception."""

    def __init__(
        self,
        *,
        engine: Engine,
        clock: Clock,
        cluster_size: Callable[[], int],
        on_diverged: Callable[[Divergence], None],
        content_entries: int = CONTENT_ENTRIES,
    ) -> None:
        """Subscribe to a recovered engine. `on_diverged` is called once and must stop serving."""
        self.agreed_index = 0
        """Highest index at which a majority matched the local digest."""
        self.diverged_peers: dict[str, Checkpoint] = {}
        """Peers that differ from the majority, with the checkpoint of their latest mismatch."""
        self.divergence: Divergence | None = None
        self._engine = engine
        self._clock = clock
        self._cluster_size = cluster_size
        self._on_diverged = on_diverged
        self.voters: Callable[[], Collection[str]] = tuple
        """Returns the ids of the other voting replicas."""
        self.requested_second = 0
        """Cluster second at which this replica requests a content checkpoint, or 0."""
        self._scheduled_seconds: set[int] = set()
        self._verified = {CHAIN: 0, CONTENT: 0}
        self._content_entries = content_entries
        self._index = engine.index
        self._second = engine.state.now_ms // CHAIN_INTERVAL_MS
        self._local_digests: dict[Checkpoint, bytes] = {}
        self._pending_indices: dict[int, None] = {}
        self._peer_digests: dict[Checkpoint, dict[str, bytes]] = {}
        self._dispute = _Dispute()
        engine.subscribe(lambda _decided: self._on_applied())

    def recent_digests(self) -> list[tuple[int, int, bytes]]:
        """Return (index, kind, digest) for the latest local checkpoints, for gossip."""
        chains = [checkpoint for checkpoint in self._local_digests if checkpoint[1] == CHAIN][
            -GOSSIP_CHAIN_DIGESTS:
        ]
        contents = [checkpoint for checkpoint in self._local_digests if checkpoint[1] == CONTENT][
            -GOSSIP_CONTENT_DIGESTS:
        ]
        return [(*checkpoint, self._local_digests[checkpoint]) for checkpoint in chains + contents]

    def receive(self, replica_id: str, index: int, kind: int, digest: bytes) -> None:
        """Record a peer's digest for a past or future checkpoint."""
        checkpoint = (index, kind)
        is_known = checkpoint in self._peer_digests or checkpoint in self._local_digests
        if not is_known and index <= self._index and index not in self._pending_indices:
            return  # Too old, or not a local checkpoint.
        self._peer_digests.setdefault(checkpoint, {})[replica_id] = digest
        if checkpoint in self._local_digests:
            self._compare(checkpoint)
        elif not is_known:
            self._drop_unmatched_reports()

    def _drop_unmatched_reports(self) -> None:
        """Limit the reports that have no local digest. The others are dropped with that digest."""
        unmatched = sorted(self._peer_digests.keys() - self._local_digests.keys())
        for checkpoint in unmatched[:-PEER_CHECKPOINTS_MAX]:
            del self._peer_digests[checkpoint]

    def is_verified(self, index: int) -> bool:
        """Return whether a majority of voters matched both local digests at or after `index`."""
        return not self.voters() or min(self._verified.values()) >= index

    @property
    def is_disputed(self) -> bool:
        """Whether a mismatch is unresolved or this replica has diverged."""
        return bool(self._dispute.checkpoints) or self.divergence is not None

    def request_checkpoint(self, second: int) -> None:
        """Ask every replica for a content digest at the first entry of a cluster second."""
        self.requested_second = second
        self.schedule_checkpoint(second)

    def schedule_checkpoint(self, second: int) -> None:
        """Schedule a content digest for a cluster second, unless it is past or too far ahead."""
        if 0 < second - self._second <= SCHEDULE_AHEAD_SECONDS_MAX:
            self._scheduled_seconds.add(second)

    def resolve_disputes(self) -> None:
        """Resolve disputes that have timed out. Call about once a second."""
        dispute = self._dispute
        if (
            dispute.checkpoints
            and self._clock.monotonic() - dispute.since > DISPUTE_TIMEOUT_SECONDS
        ):
            for checkpoint in sorted(dispute.checkpoints):
                self._resolve_dispute(checkpoint)
            dispute.checkpoints.clear()

    def _on_applied(self) -> None:
        """Take digests if the entry just applied is a checkpoint."""
        state = self._engine.state
        previous_index = self._index
        self._index = state.index
        second = state.now_ms // CHAIN_INTERVAL_MS
        if second != self._second:
            self._second = second
            self._record_local((state.index, CHAIN), self._engine.chain[:DIGEST_BYTES])
        entries = self._content_entries
        is_scheduled = min(self._scheduled_seconds, default=second + 1) <= second
        if is_scheduled:
            self._scheduled_seconds = {
                scheduled for scheduled in self._scheduled_seconds if scheduled > second
            }
        if is_scheduled or (
            state.index // entries != previous_index // entries
            and _is_content_due(state, previous_index, entries)
        ):
            self._pending_indices[state.index] = None
            self._engine.serialize_state(self._record_content)

    def _record_content(self, serialized: SerializedState) -> None:
        """Record a content digest once serialization completes."""
        self._pending_indices.pop(serialized.index, None)
        self._record_local(
            (serialized.index, CONTENT), bytes.fromhex(serialized.digest)[:DIGEST_BYTES]
        )

    def _record_local(self, checkpoint: Checkpoint, digest: bytes) -> None:
        self._local_digests[checkpoint] = digest
        if len(self._local_digests) > LOCAL_CHECKPOINTS_MAX:
            oldest = next(iter(self._local_digests))
            del self._local_digests[oldest]
            self._peer_digests.pop(oldest, None)
        if checkpoint in self._peer_digests:
            self._compare(checkpoint)

    def _compare(self, checkpoint: Checkpoint) -> None:
        if self.divergence is not None:
            return
        local = self._local_digests[checkpoint]
        others = self._peer_digests[checkpoint]
        self._verify(checkpoint, local, others)
        verdict = compare_digests(local, others, self._cluster_size() // 2 + 1)
        if verdict in (DigestVerdict.AGREED, DigestVerdict.OTHERS_DIFFER):
            self._record_agreement(checkpoint, local, others)
        elif verdict is DigestVerdict.DIFFERS:
            self._report_divergence(checkpoint, local, others, by_majority=True)
        elif verdict is DigestVerdict.DISPUTED and not self._peers_already_diverged(local, others):
            if not self._dispute.checkpoints:
                self._dispute.since = self._clock.monotonic()
            self._dispute.checkpoints.add(checkpoint)

    def _verify(self, checkpoint: Checkpoint, local: bytes, others: Mapping[str, bytes]) -> None:
        """Advance the verified index if a majority of voters agree.

        This replica counts as a voter because only a leader sends snapshots.
        """
        voters = self.voters()
        agreeing = 1 + sum(others.get(name) == local for name in voters)
        if 2 * agreeing > len(voters) + 1:
            index, kind = checkpoint
            self._verified[kind] = max(self._verified[kind], index)

    def _record_agreement(
        self, checkpoint: Checkpoint, local: bytes, others: Mapping[str, bytes]
    ) -> None:
        index, kind = checkpoint
        self.agreed_index = max(self.agreed_index, index)
        # Divergence is permanent, so agreement here also resolves earlier checkpoints.
        self._dispute.checkpoints = {
            disputed
            for disputed in self._dispute.checkpoints
            if disputed[0] > index or disputed[1] != kind
        }
        for name, digest in others.items():
            last_mismatch = self.diverged_peers.get(name)
            if digest != local:
                if last_mismatch is None:
                    logger.error("another replica has diverged", replica=name, index=index)
                self.diverged_peers[name] = max(checkpoint, last_mismatch or checkpoint)
            elif (
                last_mismatch is not None and last_mismatch[1] == kind and last_mismatch[0] < index
            ):
                del self.diverged_peers[name]  # The peer was rebuilt.

    def _peers_already_diverged(self, local: bytes, others: Mapping[str, bytes]) -> bool:
        """Return whether every disagreeing peer is already known to differ from a majority."""
        return all(
            name in self.diverged_peers for name, digest in others.items() if digest != local
        )

    def _resolve_dispute(self, checkpoint: Checkpoint) -> None:
        """Resolve a timed-out dispute by a majority of the replicas that reported."""
        local = self._local_digests.get(checkpoint)
        others = self._peer_digests.get(checkpoint)
        if local is None or not others or self.divergence is not None:
            return
        if self._peers_already_diverged(local, others):
            return
        quorum = (len(others) + 1) // 2 + 1
        verdict = compare_digests(local, others, quorum)
        if verdict is DigestVerdict.OTHERS_DIFFER:
            self._record_agreement(checkpoint, local, others)
        elif verdict in (DigestVerdict.DIFFERS, DigestVerdict.DISPUTED):
            by_majority = verdict is DigestVerdict.DIFFERS
            self._report_divergence(checkpoint, local, others, by_majority=by_majority)

    def _report_divergence(
        self,
        checkpoint: Checkpoint,
        local: bytes,
        others: Mapping[str, bytes],
        *,
        by_majority: bool,
    ) -> None:
        self.divergence = Divergence(
            index=checkpoint[0],
            sort=DIGEST_KIND_NAMES[checkpoint[1]],
            own=local.hex(),
            others={name: digest.hex() for name, digest in others.items() if digest != local},
            by_majority=by_majority,
        )
        self._on_diverged(self.divergence)


def _is_content_due(state: State, previous_index: int, entries: int) -> bool:
    """Return whether a content checkpoint is due, based only on the replicated state.

    The interval grows with the state to keep the amortized cost near a microsecond per entry.
    """
    rows = state.live_count() + state.pending_count()
    interval = entries
    while interval < rows:
        interval *= 2
    return state.index // interval != previous_index // interval


class SnapshotVerifier:
    """Delays snapshot transfers until peers confirm the state. Use only from the event loop."""

    def __init__(self, *, detector: DivergenceDetector, engine: Engine, clock: Clock) -> None:
        self._detector = detector
        self._engine = engine
        self._clock = clock
        self._waiting_since: float | None = None
        self._polled_at = 0.0
        self._state_ms_before_wait = 0

    def can_send(self, index: int) -> bool:
        """Return whether the snapshot at `index` may be sent. The sender polls this."""
        detector = self._detector
        now = self._clock.monotonic()
        if detector.is_verified(index):
            self._waiting_since = None
            detector.requested_second = 0
            return True
        if self._waiting_since is None or self._is_abandoned():
            self._waiting_since = now
            self._state_ms_before_wait = self._engine.now_ms
        self._polled_at = now
        if now - self._waiting_since > VERIFY_TIMEOUT_SECONDS and not detector.is_disputed:
            logger.warning("sending unverified snapshot: no majority reported digests", index=index)
            return True
        # An idle state's time is old, so a checkpoint based on it would pass before peers hear of it.
        if self._engine.now_ms > self._state_ms_before_wait:
            self._request_checkpoint()
        return False

    def is_tick_due(self, now_ms: int) -> bool:
        """Return whether an entry is needed to keep the state's time current during a wait."""
        if self._waiting_since is None or self._is_abandoned():
            return False
        return now_ms // CHAIN_INTERVAL_MS > self._engine.now_ms // CHAIN_INTERVAL_MS

    def _is_abandoned(self) -> bool:
        return self._clock.monotonic() - self._polled_at > POLL_IDLE_SECONDS

    def _request_checkpoint(self) -> None:
        second = self._engine.now_ms // CHAIN_INTERVAL_MS
        # Give lagging replicas time to report before requesting another checkpoint.
        if (
            self._detector.requested_second + CHECKPOINT_LEAD_SECONDS < second
            or not self._detector.requested_second
        ):
            self._detector.request_checkpoint(second + CHECKPOINT_LEAD_SECONDS)
