"""Public exceptions and their gRPC status codes.

    RaftallocError
    ├─ InvalidRequest        INVALID_ARGUMENT
    ├─ ConfigError           (local only)
    ├─ DataDirectoryError    (local only)
    ├─ Unauthenticated       UNAUTHENTICATED
    ├─ Forbidden             PERMISSION_DENIED
    ├─ Rejected              depends on the rejection code
    │  ├─ AllocationLost     (local only)
    │  └─ RateLimited        (local only)
    ├─ Compacted             OUT_OF_RANGE
    ├─ Unavailable           UNAVAILABLE
    │  ├─ NoLeader           UNAVAILABLE
    │  ├─ NotLeader          UNAVAILABLE
    │  └─ Overloaded         RESOURCE_EXHAUSTED
    ├─ OutcomeUnknown        UNAVAILABLE
    └─ ReplicaFailed         INTERNAL

The state machine returns rejections as `Rejection` values. Operational errors use these exceptions,
and violated invariants are assertion failures that stop the replica.
"""

from collections.abc import Callable, Mapping
from functools import wraps
from typing import TYPE_CHECKING, Any, cast


class RaftallocError(Exception):
    """Base class of all raftalloc errors.

    Errors keep their fields across processes: they can be pickled, and `type(error)(*error.args)`
    rebuilds a public one, as Celery does from JSON. `args[0]` is the message.
    """

    def __str__(self) -> str:
        return str(self.args[0]) if _has_fields(self.args) else super().__str__()

    def __reduce__(self) -> tuple[object, ...]:
        # Skip the constructor, whose parameters differ in subclasses.
        return _new_error, (type(self), self.args), vars(self)


def _new_error(kind: type[RaftallocError], args: tuple[object, ...]) -> RaftallocError:
    error = kind.__new__(kind)
    error.args = args
    return error


def _has_fields(args: tuple[object, ...]) -> bool:
    return len(args) == 2 and isinstance(args[1], dict)


def _fields_in_args[Init: Callable[..., None]](init: Init) -> Init:
    """Make a constructor set `args` to `(message, fields)`, and also accept that pair."""

    @wraps(init)
    def construct(self: RaftallocError, *args: Any, **keywords: Any) -> None:
        if _has_fields(args):
            self.__dict__.update(args[1])
            self.args = args
        else:
            init(self, *args, **keywords)
            self.args = (self.args[0], dict(self.__dict__))

    return cast("Init", construct)


def spell_wait(remedy: str, brief: str, unlimited: str) -> str:
    """Put a server's advice to wait, for a while or without a limit, in the caller's terms."""
    return remedy.replace("set `wait`", brief).replace("use an unlimited `wait`", unlimited)


class InvalidRequest(RaftallocError):
    """The request is invalid regardless of the cluster's state.

    Attributes:
        field: Path of the invalid field, such as `resources.cpu`.
        problem: Description of the error.
        remedy: Suggested fix, or an empty string.
    """

    @_fields_in_args
    def __init__(self, field: str, problem: str, remedy: str = "") -> None:
        super().__init__(f"{field}: {problem}" + (f"; {remedy}" if remedy else ""))
        self.field = field
        self.problem = problem
        self.remedy = remedy


class ConfigError(RaftallocError):
    """The configuration file, an environment variable or a TLS file is invalid."""


class DataDirectoryError(RaftallocError):
    """The data directory is unusable and was left unchanged.

    It may be locked, corrupt, owned by another cluster or replica, or in a newer format.
    """


class Unauthenticated(RaftallocError):
    """The caller did not present valid credentials."""


class Forbidden(RaftallocError):
    """The caller does not have permission for the operation."""


class Rejected(RaftallocError):
    """The request is valid, but the cluster's current state does not allow it.

    Attributes:
        code: Stable rejection code, such as `UNKNOWN_QUOTA`.
        message: Human-readable explanation. Its wording may change.
        field: The request field involved, or an empty string.
        remedy: Suggested fix, or an empty string.
        numbers: Named values behind the decision. Amounts are in canonical units.
    """

    @_fields_in_args
    def __init__(
        self,
        code: str,
        message: str,
        field: str = "",
        remedy: str = "",
        numbers: Mapping[str, int] | None = None,
    ) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.field = field
        self.remedy = remedy
        self.numbers = dict(numbers or {})

    if not TYPE_CHECKING:  # A visible `__getattr__` would hide misspelled attributes.

        def __getattr__(self, name: str) -> list[str]:
            """Show the remedy in tracebacks. The note is made on first use, as callers may reword it."""
            if name != "__notes__" or not self.remedy:
                return object.__getattribute__(self, name)
            remedy = spell_wait(self.remedy, 'pass wait=True or wait="10m"', "pass wait=True")
            self.__notes__ = [f"remedy: {remedy}"]
            return self.__notes__


class AllocationLost(Rejected):
    """The allocation of a block or a `requires` call ended before the work did.

    The `code` is the end reason, such as `PREEMPTED`, or `LEASE_UNCONFIRMED`.
    """


class RateLimited(Rejected):
    """A rate limiter did not admit the call, but may admit it later.

    The `code` is `RATE_LIMITED` if the timeout passed, `CIRCUIT_OPEN` if the provider is failing,
    or `PROVIDER_BLOCKED` after a billing error. The `field` is the dimension that is short, if any.

    Attributes:
        retry_after: Estimated seconds until a retry can succeed, or 0 if unknown.
    """

    @_fields_in_args
    def __init__(self, code: str, message: str, remedy: str = "", retry_after: float = 0.0) -> None:
        super().__init__(code, message, remedy=remedy)
        self.retry_after = retry_after


class Compacted(RaftallocError):
    """The requested log index is older than the retained history, or was lost in a restore.

    Attributes:
        asked_index: The requested index.
        lowest_index: The first later index that is available.
        restored: Whether a restore lost the index. Events read just before it may be undone.
        kept_from_ms: For a query of a past state, the oldest time that it can use; otherwise 0.
    """

    @_fields_in_args
    def __init__(
        self, asked_index: int, lowest_index: int, restored: bool = False, kept_from_ms: int = 0
    ) -> None:
        message = f"index {asked_index} is compacted; the oldest available index is {lowest_index}"
        if restored:
            message = (
                f"index {asked_index} was lost in a restore; the log continues at {lowest_index}"
            )
        super().__init__(message)
        self.kept_from_ms = kept_from_ms
        self.restored = restored
        self.asked_index = asked_index
        self.lowest_index = lowest_index


class Unavailable(RaftallocError):
    """The operation did not take effect and is safe to retry."""


class NoLeader(Unavailable):
    """The cluster currently has no leader.

    Attributes:
        leaderless_for: Seconds since the replica last knew a leader, or 0 if not reported.
    """

    @_fields_in_args
    def __init__(self, message: object = "", leaderless_for: float = 0.0) -> None:
        super().__init__(message)
        self.leaderless_for = leaderless_for


class NotLeader(Unavailable):
    """The contacted replica is not the leader.

    Attributes:
        leader: The leader's address, or an empty string if unknown.
    """

    @_fields_in_args
    def __init__(self, leader: str = "") -> None:
        super().__init__(f"not the leader; the leader is {leader or 'unknown'}")
        self.leader = leader


class Overloaded(Unavailable):
    """The replica is overloaded or low on disk space, and shed the request before it reached the log.

    Attributes:
        retry_after: Minimum seconds to wait before retrying, or 0 if not reported.
    """

    @_fields_in_args
    def __init__(self, message: object = "", retry_after: float = 0.0) -> None:
        super().__init__(message)
        self.retry_after = retry_after


class OutcomeUnknown(RaftallocError):
    """The operation may have taken effect. Retry it with the same idempotency key."""


class ReplicaFailed(RaftallocError):
    """The replica stopped itself after an internal error or a disk failure."""


def error_fields(error: RaftallocError) -> dict[str, str]:
    """Return the `error` object that the CLI, the web UI and the HTTP API share."""
    has_details = isinstance(error, Rejected | InvalidRequest)
    return {
        "code": error.code if isinstance(error, Rejected) else type(error).__name__,
        "field": getattr(error, "field", "") if has_details else "",
        "message": str(error.problem if isinstance(error, InvalidRequest) else error),
        "remedy": getattr(error, "remedy", "") if has_details else "",
    }
