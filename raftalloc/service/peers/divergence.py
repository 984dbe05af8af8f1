"""Whether the replicas still are the same: digests at the same index, compared with the others'.

A replica that decided otherwise than the rest - a flipped bit, a bug that is not the same everywhere - would go on
answering from a state of its own. So each takes digests at CHECKPOINTS, which all of a group agree on, since they
follow from the log alone:

    chain     at the first entry of every second of the group's clock: over all entries and events so far; costs nothing
    content   where the index passes a multiple of CONTENT_ENTRIES: over the state itself, O(state); and at the first
              entry of a second that somebody has asked for (`vouching.py`)

and judges its own by what the others say of the same index (`gossip.py` carries it). Who differs from a majority is
wrong. Where no majority has spoken within DOUBT_SECONDS, nobody can tell, and all that differ are.

Whether a snapshot may be given to another replica: only once a majority was seen to have the same state.

A leader whose state has a bit that turned over would make others like itself, and with them a majority, before the
digests (digests.py) show who errs. So it gives a snapshot away once a majority of the voters has the digests, of
content and of chain, that it has itself at an index at or behind the snapshot's: whoever begins with that snapshot
comes to what they have. Where no such index is near it names a second of the group's clock in its gossip, at whose
first entry all take digests, and sees to it that there is an entry.

Where nobody speaks for PATIENCE_SECONDS, and nobody disagrees, it gives the snapshot away all the same: the others are
down, or of a version that cannot be compared, and a group must not stand still for that.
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
"""So long a disagreement waits for a majority: each says once a second what it has."""
DIGEST_BYTES: Final = 16
MARK_SECONDS_MAX: Final = 10
OWN_MAX: Final = 1024
HEARD_MAX: Final = 256
SAID_CHAINS: Final = 6
SAID_CONTENTS: Final = 16
"""As many as a second may have, and more: only what two others say of the same index is a majority."""

Point = tuple[int, int]
"""Log index, and CHAIN or CONTENT."""


@dataclass(frozen=True, slots=True)
class Divergence:
    """This replica differs from the others. Digests are hex; `others` by replica id, those that differ from ours."""

    index: int
    sort: str
    own: str
    others: Mapping[str, str]
    by_majority: bool

    def __str__(self) -> str:
        """One sentence."""
        who = ", ".join(f"{digest} on {name}" for name, digest in sorted(self.others.items()))
        why = "a majority" if self.by_majority else "no majority agrees on either"
        return f"the {self.sort} digest at index {self.index} is {self.own} here, and {who} ({why})"


class Judgement(Enum):
    """What digests at one index say of ours."""

    AGREED = "a majority has ours"
    OTHERS_DIFFER = "a majority has ours, somebody has another"
    DIFFERS = "a majority has another"
    DOUBT = "they differ, and there is no majority yet"
    OPEN = "nobody differs, and too few have spoken"


def judge(own: bytes, others: Mapping[str, bytes], needed: int) -> Judgement:
    """`needed`: how many equal ones are a majority; `others`: by replica."""
    counts = Counter([own, *others.values()])
    agreed = counts[own] >= needed
    if len(counts) == 1:
        return Judgement.AGREED if agreed else Judgement.OPEN
    if agreed:
        return Judgement.OTHERS_DIFFER
    return Judgement.DIFFERS if max(counts.values()) >= needed else Judgement.DOUBT


@dataclass(slots=True)
class _Doubt:
    """Since when digests at these points differ without a majority."""

    since: float = 0.0
    points: set[Point] = field(default_factory=set)


class Digests:
    """A replica's own digests and what it heard of the others'. Event loop only; never raises for what is heard."""

    def __init__(
        self,
        *,
        engine: Engine,
        clock: Clock,
        group_size: Callable[[], int],
        on_diverged: Callable[[Divergence], None],
        content_entries: int = CONTENT_ENTRIES,
    ) -> None:
        """`engine` has recovered. `on_diverged` is called once, and must see to it that nothing is served any more."""
        self.agreed_index = 0
        """Highest index at which a majority had the digest that we have."""
        self.differing: dict[str, Point] = {}
        """Other replicas that differ from the majority, and where that was last seen."""
        self.divergence: Divergence | None = None
        self._engine = engine
        self._clock = clock
        self._group_size = group_size
        self._on_diverged = on_diverged
        self.voters: Callable[[], Collection[str]] = tuple
        """Answers the ids of the other replicas that have a vote."""
        self.wanted_second = 0
        """Of the group's clock, at which this replica wants all to take their contents; 0: none."""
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
        """(index, sort, digest) of our latest checkpoints, for the others."""
        chains = [point for point in self._own if point[1] == CHAIN][-SAID_CHAINS:]
        contents = [point for point in self._own if point[1] == CONTENT][-SAID_CONTENTS:]
        return [(*point, self._own[point]) for point in chains + contents]

    def hear(self, replica_id: str, index: int, sort: int, digest: bytes) -> None:
        """Another replica's digest at an index where we were, or are yet to be."""
        point = (index, sort)
        is_known = point in self._heard or point in self._own
        if not is_known and index <= self._index and index not in self._coming:
            return  # that checkpoint is too long ago for us, or was never one
        self._heard.setdefault(point, {})[replica_id] = digest
        while len(self._heard) > HEARD_MAX:
            del self._heard[min(self._heard)]
        self._judge(point)

    def is_verified(self, index: int) -> bool:
        """Whether a majority of the voters was seen to be where our state led to, from this index on."""
        return not self.voters() or min(self._verified.values()) >= index

    @property
    def is_in_doubt(self) -> bool:
        """Whether somebody differs, and it is not known who errs; or this replica was found to."""
        return bool(self._doubt.points) or self.divergence is not None

    def want(self, second: int) -> None:
        """Ask all to take their contents at the first entry of a second of the group's clock."""
        self.wanted_second = second
        self.mark(second)

    def mark(self, second: int) -> None:
        """Take the content at the first entry from that second on; one that is over or far off is not waited for."""
        if 0 < second - self._second <= MARK_SECONDS_MAX:
            self._marks.add(second)

    def look(self) -> None:
        """To be called about once a second: an end to doubts."""
        doubt = self._doubt
        if doubt.points and self._clock.monotonic() - doubt.since > DOUBT_SECONDS:
            for point in sorted(doubt.points):
                self._settle_doubt(point)
            doubt.points.clear()

    def _follow(self) -> None:
        """After each entry: is this a checkpoint?"""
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
        """The state at a checkpoint is in bytes, a moment or a second later."""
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
        """With us, who is asked for a snapshot and so leads, a majority of the voters."""
        voters = self.voters()
        agreeing = 1 + sum(others.get(name) == own for name in voters)
        if 2 * agreeing > len(voters) + 1:
            index, sort = point
            self._verified[sort] = max(self._verified[sort], index)

    def _agreed(self, point: Point, own: bytes, others: Mapping[str, bytes]) -> None:
        index, sort = point
        self.agreed_index = max(self.agreed_index, index)
        # What differs once differs for good: an index that is settled settles those before it.
        self._doubt.points = {
            each for each in self._doubt.points if each[0] > index or each[1] != sort
        }
        for name, digest in others.items():
            seen = self.differing.get(name)
            if digest != own:
                if seen is None:
                    logger.error("another replica differs", replica=name, index=index)
                self.differing[name] = max(point, seen or point)
            elif seen is not None and seen[1] == sort and seen[0] < index:
                del self.differing[name]  # it was made anew

    def _are_known(self, own: bytes, others: Mapping[str, bytes]) -> bool:
        """Whether all that differ were found to differ from a majority before: then it is not we who err."""
        return all(name in self.differing for name, each in others.items() if each != own)

    def _settle_doubt(self, point: Point) -> None:
        """The rest of the group is silent: a majority of those that speak has to do."""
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
    """The more there is, the rarer, so that it costs an entry a microsecond or so; a rule of the state alone."""
    rows = state.live_count() + state.waiting_count()
    every = entries
    while every < rows:
        every *= 2
    return state.index // every != before // every


PATIENCE_SECONDS: Final = 8.0
AHEAD_SECONDS: Final = 2
"""Of the group's clock: so far ahead a second is named; each speaks once a second."""
FORGET_SECONDS: Final = 2.0
"""After so long without a question nobody waits any more."""


class Vouching:
    """Of one replica. Event loop only."""

    def __init__(self, *, digests: Digests, engine: Engine, clock: Clock) -> None:
        """`engine`: whose state the digests are of."""
        self._digests = digests
        self._engine = engine
        self._clock = clock
        self._since: float | None = None
        self._asked_at = 0.0

    def vouches(self, index: int) -> bool:
        """Whether the snapshot at an index may be given away; asked again and again by who has one to give."""
        digests, now = self._digests, self._clock.monotonic()
        if digests.is_verified(index):
            self._since, digests.wanted_second = None, 0
            return True
        if self._since is None or now - self._asked_at > FORGET_SECONDS:
            self._since = now
        self._asked_at = now
        if now - self._since > PATIENCE_SECONDS and not digests.is_in_doubt:
            logger.warning("a snapshot is given away though no majority could speak", index=index)
            return True
        self._want()
        return False

    def is_tick_due(self, now_ms: int) -> bool:
        """Whether an entry is wanted, so that all take their digests."""
        wanted_ms = self._digests.wanted_second * CHAIN_EVERY_MS
        return wanted_ms > self._engine.state.now_ms and wanted_ms <= now_ms

    def _want(self) -> None:
        second = self._engine.state.now_ms // CHAIN_EVERY_MS
        # Those that apply it late speak of it late.
        if self._digests.wanted_second + AHEAD_SECONDS < second or not self._digests.wanted_second:
            self._digests.want(second + AHEAD_SECONDS)
