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
index. If necessary, it requests a checkpoint through gossip and forces an entry at that time. After
`VERIFY_TIMEOUT_SECONDS` without a dispute, the snapshot is sent anyway: the peers are down or run
an incomparable version, and the cluster must still make progress.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, Final

from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    from raftalloc.core.state.root import State
    from raftalloc.ports import Clock
    from raftalloc.service.fsm.engine import Engine
    from raftalloc.service.fsm.snapshotter import Recorded

logger = get_logger(__name__)

CHAIN: Final = 0
CONTENT: Final = 1
NAMES: Final = {CHAIN: "chain", CONTENT: "content"}
CHAIN_EVERY_MS: Final = 1000
CONTENT_ENTRIES: Final = 10_000
DOUBT_SECONDS: Final = 5.0
"""Time to wait for a majority to resolve a mismatch. Replicas gossip once a second."""
DIGEST_BYTES: Final = 16
MARK_SECONDS_MAX: Final = 10
OWN_MAX: Final = 1024
HEARD_MAX: Final = 256
SAID_CHAINS: Final = 6
SAID_CONTENTS: Final = 16
"""More than one second's content checkpoints, because a majority needs reports for one index."""

PATIENCE_SECONDS: Final = 8.0
AHEAD_SECONDS: Final = 2
"""Lead time for a requested checkpoint, in cluster seconds. Replicas gossip once a second."""
FORGET_SECONDS: Final = 2.0
"""Restart the verification timeout if `can_send` has not been polled for this long."""

Point = tuple[int, int]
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
        who = ", ".join(f"{digest} on {name}" for name, digest in sorted(self.others.items()))
        why = "a majority" if self.by_majority else "no majority agrees on either"
        return f"the {self.sort} digest at index {self.index} is {self.own} here, and {who} ({why})"


class Judgement(Enum):
    """The result of comparing the local digest with peers' digests at one checkpoint."""

    AGREED = "a majority matches the local digest"
    OTHERS_DIFFER = "a majority matches the local digest, but a peer differs"
    DIFFERS = "a majority has a different digest"
    DOUBT = "digests differ and there is no majority yet"
    OPEN = "digests match, but too few replicas have reported"


def judge(own: bytes, others: Mapping[str, bytes], needed: int) -> Judgement:
    """Compare `local` with digests keyed by peer id. `quorum` equal digests form a majority."""
    counts = Counter([own, *others.values()])
    agreed = counts[own] >= needed
    if len(counts) == 1:
        return Judgement.AGREED if agreed else Judgement.OPEN
    if agreed:
        return Judgement.OTHERS_DIFFER
    return Judgement.DIFFERS if max(counts.values()) >= needed else Judgement.DOUBT


@dataclass(slots=True)
class _Doubt:
    """Checkpoints whose digests differ without a majority, and when the dispute began."""

    since: float = 0.0
    points: set[Point] = field(default_factory=set)


class Digests:
    """Compares local and peer digests. Event loop only; peer input never raises an exception."""

    def __init__(
        self,
        *,
        engine: Engine,
        clock: Clock,
        group_size: Callable[[], int],
        on_diverged: Callable[[Divergence], None],
        content_entries: int = CONTENT_ENTRIES,
    ) -> None:
        """Subscribe to a recovered engine. `on_diverged` is called once and must stop serving."""
        self.agreed_index = 0
        """Highest index at which a majority matched the local digest."""
        self.differing: dict[str, Point] = {}
        """Peers that differ from the majority, with the checkpoint of their latest mismatch."""
        self.divergence: Divergence | None = None
        self._engine = engine
        self._clock = clock
        self._group_size = group_size
        self._on_diverged = on_diverged
        self.voters: Callable[[], Collection[str]] = tuple
        """Returns the ids of the other voting replicas."""
        self.wanted_second = 0
        """Cluster second at which this replica requests a content checkpoint, or 0."""
        self._marks: set[int] = set()
        self._verified = {CHAIN: 0, CONTENT: 0}
        self._content_entries = content_entries
        self._index = engine.index
        self._second = engine.state.now_ms // CHAIN_EVERY_MS
        self._own: dict[Point, bytes] = {}
        self._coming: dict[int, None] = {}
        self._heard: dict[Point, dict[str, bytes]] = {}
        self._doubt = _Doubt()
        engine.subscribe(lambda _decided: self._follow())

    def newest(self) -> list[tuple[int, int, bytes]]:
        """Return (index, kind, digest) for the latest local checkpoints, for gossip."""
        chains = [point for point in self._own if point[1] == CHAIN][-SAID_CHAINS:]
        contents = [point for point in self._own if point[1] == CONTENT][-SAID_CONTENTS:]
        return [(*point, self._own[point]) for point in chains + contents]

    def hear(self, replica_id: str, index: int, sort: int, digest: bytes) -> None:
        """Record a peer's digest for a past or future checkpoint."""
        point = (index, sort)
        is_known = point in self._heard or point in self._own
        if not is_known and index <= self._index and index not in self._coming:
            return  # Too old, or not a local checkpoint.
        self._heard.setdefault(point, {})[replica_id] = digest
        while len(self._heard) > HEARD_MAX:
            del self._heard[min(self._heard)]
        self._judge(point)

    def is_verified(self, index: int) -> bool:
        """Return whether a majority of voters matched both local digests at or after `index`."""
        return not self.voters() or min(self._verified.values()) >= index

    @property
    def is_in_doubt(self) -> bool:
        """Whether a mismatch is unresolved or this replica has diverged."""
        return bool(self._doubt.points) or self.divergence is not None

    def want(self, second: int) -> None:
        """Ask every replica for a content digest at the first entry of a cluster second."""
        self.wanted_second = second
        self.mark(second)

    def mark(self, second: int) -> None:
        """Schedule a content digest for a cluster second, unless it is past or too far ahead."""
        if 0 < second - self._second <= MARK_SECONDS_MAX:
            self._marks.add(second)

    def look(self) -> None:
        """Resolve disputes that have timed out. Call about once a second."""
        doubt = self._doubt
        if doubt.points and self._clock.monotonic() - doubt.since > DOUBT_SECONDS:
            for point in sorted(doubt.points):
                self._settle_doubt(point)
            doubt.points.clear()

    def _follow(self) -> None:
        """Take digests if the entry just applied is a checkpoint."""
        state, before = self._engine.state, self._index
        self._index = state.index
        second = state.now_ms // CHAIN_EVERY_MS
        if second != self._second:
            self._second = second
            self._note((state.index, CHAIN), self._engine.chain[:DIGEST_BYTES])
        entries = self._content_entries
        is_marked = any(mark <= second for mark in self._marks)
        if is_marked:
            self._marks = {mark for mark in self._marks if mark > second}
        if is_marked or (
            state.index // entries != before // entries and _is_content_due(state, before, entries)
        ):
            self._coming[state.index] = None
            self._engine.record(self._note_content)

    def _note_content(self, recorded: Recorded) -> None:
        """Record a content digest once serialization completes."""
        self._coming.pop(recorded.index, None)
        self._note((recorded.index, CONTENT), bytes.fromhex(recorded.digest)[:DIGEST_BYTES])

    def _note(self, point: Point, digest: bytes) -> None:
        self._own[point] = digest
        if len(self._own) > OWN_MAX:
            oldest = next(iter(self._own))
            del self._own[oldest]
            self._heard.pop(oldest, None)
        if point in self._heard:
            self._judge(point)

    def _judge(self, point: Point) -> None:
        own = self._own.get(point)
        if own is None or self.divergence is not None:
            return
        others = self._heard[point]
        self._verify(point, own, others)
        judgement = judge(own, others, self._group_size() // 2 + 1)
        if judgement in (Judgement.AGREED, Judgement.OTHERS_DIFFER):
            self._agreed(point, own, others)
        elif judgement is Judgement.DIFFERS:
            self._diverged(point, own, others, by_majority=True)
        elif judgement is Judgement.DOUBT and not self._are_known(own, others):
            if not self._doubt.points:
                self._doubt.since = self._clock.monotonic()
            self._doubt.points.add(point)

    def _verify(self, point: Point, own: bytes, others: Mapping[str, bytes]) -> None:
        """Advance the verified index if a majority of voters agree.

        This replica counts as a voter because only a leader sends snapshots.
        """
        voters = self.voters()
        agreeing = 1 + sum(others.get(name) == own for name in voters)
        if 2 * agreeing > len(voters) + 1:
            index, sort = point
            self._verified[sort] = max(self._verified[sort], index)

    def _agreed(self, point: Point, own: bytes, others: Mapping[str, bytes]) -> None:
        index, sort = point
        self.agreed_index = max(self.agreed_index, index)
        # Divergence is permanent, so agreement here also resolves earlier checkpoints.
        self._doubt.points = {
            each for each in self._doubt.points if each[0] > index or each[1] != sort
        }
        for name, digest in others.items():
            seen = self.differing.get(name)
            if digest != own:
                if seen is None:
                    logger.error("another replica has diverged", replica=name, index=index)
                self.differing[name] = max(point, seen or point)
            elif seen is not None and seen[1] == sort and seen[0] < index:
                del self.differing[name]  # The peer was rebuilt.

    def _are_known(self, own: bytes, others: Mapping[str, bytes]) -> bool:
        """Return whether every disagreeing peer is already known to differ from a majority."""
        return all(name in self.differing for name, each in others.items() if each != own)

    def _settle_doubt(self, point: Point) -> None:
        """Resolve a timed-out dispute by a majority of the replicas that reported."""
        own, others = self._own.get(point), self._heard.get(point)
        if own is None or not others or self.divergence is not None:
            return
        if self._are_known(own, others):
            return
        needed = (len(others) + 1) // 2 + 1
        judgement = judge(own, others, needed)
        if judgement is Judgement.OTHERS_DIFFER:
            self._agreed(point, own, others)
        elif judgement in (Judgement.DIFFERS, Judgement.DOUBT):
            by_majority = judgement is Judgement.DIFFERS
            self._diverged(point, own, others, by_majority=by_majority)

    def _diverged(
        self, point: Point, own: bytes, others: Mapping[str, bytes], *, by_majority: bool
    ) -> None:
        self.divergence = Divergence(
            index=point[0],
            sort=NAMES[point[1]],
            own=own.hex(),
            others={name: each.hex() for name, each in others.items() if each != own},
            by_majority=by_majority,
        )
        self._on_diverged(self.divergence)


def _is_content_due(state: State, before: int, entries: int) -> bool:
    """Return whether a content checkpoint is due, based only on the replicated state.

    The interval grows with the state to keep the amortized cost near a microsecond per entry.
    """
    rows = state.live_count() + state.waiting_count()
    every = entries
    while every < rows:
        every *= 2
    return state.index // every != before // every


class Vouching:
    """Delays snapshot transfers until peers confirm the state. Use only from the event loop."""

    def __init__(self, *, digests: Digests, engine: Engine, clock: Clock) -> None:
        self._digests = digests
        self._engine = engine
        self._clock = clock
        self._since: float | None = None
        self._asked_at = 0.0

    def vouches(self, index: int) -> bool:
        """Return whether the snapshot at `index` may be sent. The sender polls this."""
        digests, now = self._digests, self._clock.monotonic()
        if digests.is_verified(index):
            self._since, digests.wanted_second = None, 0
            return True
        if self._since is None or now - self._asked_at > FORGET_SECONDS:
            self._since = now
        self._asked_at = now
        if now - self._since > PATIENCE_SECONDS and not digests.is_in_doubt:
            logger.warning("sending unverified snapshot: no majority reported digests", index=index)
            return True
        self._want()
        return False

    def is_tick_due(self, now_ms: int) -> bool:
        """Return whether an entry is needed to trigger the requested checkpoint."""
        wanted_ms = self._digests.wanted_second * CHAIN_EVERY_MS
        return wanted_ms > self._engine.state.now_ms and wanted_ms <= now_ms

    def _want(self) -> None:
        second = self._engine.state.now_ms // CHAIN_EVERY_MS
        # Give lagging replicas time to report before requesting another checkpoint.
        if self._digests.wanted_second + AHEAD_SECONDS < second or not self._digests.wanted_second:
            self._digests.want(second + AHEAD_SECONDS)
