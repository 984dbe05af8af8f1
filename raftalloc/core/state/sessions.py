"""Stored command outcomes, which make retries idempotent.

A command identifies itself in one of two ways:

- (session, sequence). Sessions are opened explicitly and their IDs are never reused, so an unknown
  session has expired or been closed. Each session has a floor, which only rises. Outcomes above it
  are kept, and sequence numbers up to it are never applied.
- An idempotency key, which the server hashes to 16 bytes. An expired key leaves a tombstone for
  `TOMBSTONE_MS`. With the rule `private_keys`, it is stored as `principal/hash`, so that each
  principal has its own keys. Without it, all principals share the bare hashes.

In both cases, a retry whose outcome is gone gets `KEY_EXPIRED` rather than a second grant.

The floor trails the highest sequence number by `SEQUENCE_WINDOW`, unless the client acknowledges more
(Ongaro, "Consensus: Bridging Theory and Practice", 6.3). For example, a client that still waits for
call 8 sends call 9 with `acknowledged=7`. The floor becomes 7, and only outcomes 8 and 9 remain.
"""

from collections import Counter, OrderedDict
from dataclasses import dataclass, field
from typing import NamedTuple

from raftalloc.core.model.events import Answered
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.state.outcomes import SessionOutcomes

SEQUENCE_WINDOW = 4096
"""Unacknowledged sequence numbers retained per session. Older ones may linger if they arrived out of
order.
"""
RETENTION_MS = 600_000
"""Retention of idle sessions and of keyed outcomes, on the cluster clock."""
TOMBSTONE_MS = 86_400_000
"""How long an expired key is still recognized, so that a late retry is rejected instead of applied."""
GAP_MS_MIN = 1_000
"""Shorter leader outages are negligible against `RETENTION_MS` and do not extend it."""
_NEVER_MS = 1 << 64
SESSIONS_MAX = 16_384
KEYS_MAX = 262_144
"""Maximum keys of one principal, including tombstones. New keys are then rejected, because evicting
one could cause a double grant. Without the rule `fair_key_limit`, all principals share this maximum.
"""
OPEN_SESSION_SUFFIX = ":open"
"""Marks the stored key of an `OpenSession`. It leaves no tombstone, because a late retry only opens a
spare session.
"""


@dataclass(slots=True)
class Session:
    """A client session. Sequence numbers up to `floor` have expired or been acknowledged."""

    session: int
    principal: str
    used_ms: int
    floor: int = 0
    outcomes: SessionOutcomes = field(default_factory=SessionOutcomes)


class KeyedOutcome(NamedTuple):
    """The outcome of a command with an idempotency key, with its log index and time."""

    answered: Answered
    log_index: int
    at_ms: int


class Sessions:
    """Sessions by ID, and idempotency keys and their tombstones by stored key.

    Sessions are in order of last use, and the others of their command's time, so expiry reads only the
    front of each.
    """

    def __init__(self) -> None:
        self.sessions: OrderedDict[int, Session] = OrderedDict()
        self.keys: OrderedDict[str, KeyedOutcome] = OrderedDict()
        self.tombstones: OrderedDict[str, int] = OrderedDict()
        """The time at which each expired key was used."""
        self.session_counts: Counter[str] = Counter()
        """Derived: sessions by principal."""
        self.key_counts: Counter[str] = Counter()
        """Derived: keys and tombstones by principal."""

    def open(self, session: Session) -> None:
        self.sessions[session.session] = session
        _adjust_count(self.session_counts, session.principal, +1)

    def close(self, session_id: int) -> None:
        session = self.sessions.pop(session_id)
        _adjust_count(self.session_counts, session.principal, -1)

    def record(self, answered: Answered, index: int, now_ms: int) -> None:
        """Store an outcome for retries."""
        if answered.key:
            self.keys[answered.key] = KeyedOutcome(answered, index, now_ms)
            self.count_key(answered.key, +1)
        session = self.sessions.get(answered.session)
        if session is None:  # The command has no session, or that has ended.
            return
        session.outcomes.add(
            answered.sequence,
            index,
            answered.digest,
            answered.status,
            answered.subject,
            answered.count,
            answered.token,
        )
        if rejection := rejection_of(answered):
            session.outcomes.add_rejection(answered.sequence, rejection)
        self.mark_used(session, answered.acknowledged, now_ms)

    def mark_used(self, session: Session, acknowledged: int, now_ms: int) -> None:
        """Restart a session's retention and raise its floor, after outcomes were added to it."""
        session.used_ms = now_ms
        self.sessions.move_to_end(session.session)
        # The window is measured in sequence numbers, not in outcomes stored, so a command that is
        # delayed stays valid until its client is `SEQUENCE_WINDOW` calls ahead.
        window_floor = session.outcomes.max_sequence - SEQUENCE_WINDOW
        session.floor = max(session.floor, window_floor, acknowledged)
        session.outcomes.evict(session.floor)

    def count_key(self, key: str, delta: int) -> None:
        """Adjust the key count of the principal in a stored key. A bare hash counts under ""."""
        principal, _, _ = key.rpartition("/")
        _adjust_count(self.key_counts, principal, delta)

    def expire(self, before_ms: int) -> None:
        """Drop sessions and keys last used before `before_ms`. Keys leave tombstones."""
        while self.sessions:
            session = next(iter(self.sessions.values()))
            if session.used_ms >= before_ms:
                break
            self.close(session.session)
        while self.keys:
            key, keyed = next(iter(self.keys.items()))
            if keyed.at_ms >= before_ms:
                break
            del self.keys[key]
            if key.endswith(OPEN_SESSION_SUFFIX):
                self.count_key(key, -1)
            else:
                self.tombstones[key] = keyed.at_ms  # It stays in `key_counts`.
        while self.tombstones:
            key, at_ms = next(iter(self.tombstones.items()))
            if at_ms >= before_ms - TOMBSTONE_MS:
                break
            del self.tombstones[key]
            self.count_key(key, -1)

    def extend_retention(self, gap_ms: int, now_ms: int) -> None:
        """Extend retention by an outage in which clients could not retry. O(sessions + keys)."""
        # Shifting every time alike keeps the order. None may move into the future.
        for session in self.sessions.values():
            session.used_ms = min(session.used_ms + gap_ms, now_ms)
        for key, (answered, index, at_ms) in self.keys.items():
            self.keys[key] = KeyedOutcome(answered, index, min(at_ms + gap_ms, now_ms))
        for key, at_ms in self.tombstones.items():
            self.tombstones[key] = min(at_ms + gap_ms, now_ms)

    def oldest_ms(self) -> int:
        """Return the oldest last-use time of any session or key, or 0 if there are none.

        A tombstone counts as used `TOMBSTONE_MS` after its key, which delays its expiry by that
        much.
        """
        oldest_ms = next(iter(self.sessions.values())).used_ms if self.sessions else _NEVER_MS
        if self.keys:
            oldest_ms = min(oldest_ms, next(iter(self.keys.values())).at_ms)
        if self.tombstones:
            oldest_ms = min(oldest_ms, next(iter(self.tombstones.values())) + TOMBSTONE_MS)
        return 0 if oldest_ms == _NEVER_MS else oldest_ms

    def keys_count(self) -> int:
        """Return the number of idempotency keys, including tombstones."""
        return len(self.keys) + len(self.tombstones)

    def outcomes_count(self) -> int:
        """Return the number of outcomes that sessions hold. O(sessions)."""
        return sum(len(session.outcomes) for session in self.sessions.values())


def rejection_of(answered: Answered) -> Rejection | None:
    """Return the rejection that an `Answered` event records, if any."""
    if not answered.rejection_code:
        return None
    return Rejection(
        answered.rejection_code,
        answered.rejection_field,
        answered.rejection_subject,
        answered.rejection_numbers,
    )


def _adjust_count(counts: Counter[str], principal: str, delta: int) -> None:
    """Change a count, keeping no zeros, so that past principals use no memory."""
    counts[principal] += delta
    if not counts[principal]:
        del counts[principal]
