"""Events of leadership, rules versions and idempotency."""

from dataclasses import dataclass

from raftalloc.base.frozen import fast_init


@dataclass(frozen=True, slots=True)
class LeaderTook:
    """A new leader took over and extended all leases by the outage.

    The same leader repeats this after a stall, in which it could not serve renewals, and when it steps
    cluster time forward.

    Attributes:
        replica_id: The new leader, or `system:restore` in the first entry of a restored cluster.
        gap_ms: Time without a leader, or the length of the stall or step.
        skipped: Why the gap is not billed: `step`, or `lost` in a restore.
            Empty for an outage, and before rules version 3.
        restart: An embedded replica started, which extends no lease.
    """

    replica_id: str
    gap_ms: int
    skipped: str = ""
    restart: bool = False


@dataclass(frozen=True, slots=True)
class RulesSwitched:
    """The cluster switched to another version of the decision rules.

    Attributes:
        version: The new rules version.
    """

    version: int


@dataclass(frozen=True, slots=True)
class EntrySkipped:
    """A log entry that could not be applied was skipped with `raftalloc log skip`.

    Attributes:
        digest: Hexadecimal digest of the entry's bytes.
    """

    digest: str


@dataclass(frozen=True, slots=True)
class SessionOpened:
    """A client opened an idempotency session.

    Attributes:
        session: Session ID.
        principal: Authenticated caller that owns the session.
    """

    session: int
    principal: str


@dataclass(frozen=True, slots=True)
class SessionClosed:
    """An idempotency session ended before it expired. Later calls on it are rejected.

    Attributes:
        session: Session ID.
        principal: Authenticated caller that owned the session.
        evicted: Whether it made room for a new session in a full table. Otherwise its owner closed it.
    """

    session: int
    principal: str
    evicted: bool = False


@dataclass(frozen=True, slots=True)
class SessionsExpired:
    """Idle sessions and old idempotency keys expired.

    Attributes:
        before_ms: Cutoff for the time of last use. Expired keys leave a tombstone.
    """

    before_ms: int


@fast_init
@dataclass(frozen=True, slots=True)
class Answered:
    """A command's outcome was recorded so that retries return the same result.

    Attributes:
        session: Session ID, or 0.
        sequence: Sequence number within the session.
        key: Hash of the idempotency key, or empty. From rules version 2, `principal/hash`.
        digest: Command fingerprint, which detects reuse of a key for a different command.
        status: Outcome: granted, queued, rejected or done.
        subject: ID that the command created or changed, or 0.
        count: Number of allocations granted, or a command-specific count.
        token: Fencing token of the first allocation.
        rejection_code: Rejection code, if any.
        rejection_field: Request field that caused the rejection.
        rejection_subject: ID, name or resource kind that the rejection concerns.
        rejection_numbers: The rejection's named values.
        acknowledged: The session's outcomes up to this sequence number were dropped. 0 for none.
    """

    session: int
    sequence: int
    key: str
    digest: int
    status: int
    subject: int
    count: int
    token: int
    rejection_code: str = ""
    rejection_field: str = ""
    rejection_subject: str = ""
    rejection_numbers: tuple[tuple[str, int], ...] = ()
    acknowledged: int = 0
