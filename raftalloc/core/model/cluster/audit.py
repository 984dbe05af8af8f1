"""The command and event that put calls in the audit trail which change no replicated state.

Storage format: append fields with defaults; never rename or reorder them.
"""

from dataclasses import dataclass
from typing import Final

DENIAL: Final = "denial"
CLUSTER: Final = "cluster"
DISCLOSURE: Final = "disclosure"

OK: Final = "ok"
DENIED: Final = "denied"
STARTED: Final = "started"
FAILED: Final = "failed"

SYSTEM_PRINCIPAL: Final = "system:cluster"
"""The actor of timers and the scheduler. No certificate or token can name a principal with a colon."""
CONFIG_PRINCIPAL: Final = "system:config"
"""The actor of the settings that a new cluster takes from its configuration file."""


@dataclass(frozen=True, slots=True)
class RecordCall:
    """Record a call of the origin's principal. `CallRecorded` documents the fields."""

    category: str
    method: str
    outcome: str
    replica_id: str
    called_ms: int
    detail: str = ""
    suppressed: int = 0
    target: str = ""
    membership: tuple[tuple[str, str], ...] = ()
    previous_membership: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True, slots=True)
class CallRecorded:
    """A call was denied, changed the replicas or their leader, or handed out data in bulk.

    Attributes:
        principal: The caller; `system:cluster` for a learner's promotion, or for a count of calls by
            several principals.
        category: `denial`, `cluster` or `disclosure`.
        method: The RPC; empty for a promotion, or for a count of calls to several methods.
        outcome: `denied`, `started`, `ok` or `failed`.
        replica_id: The replica that served the call.
        called_ms: Time of the call.
        detail: The reason for a denial or failure, or the request.
        suppressed: Number of further calls that this event stands for.
        target: The replica that the call names.
        membership: Each replica's role after the call: `leader`, `voter` or `learner`.
        previous_membership: The roles before the call.
    """

    principal: str
    category: str
    method: str
    outcome: str
    replica_id: str
    called_ms: int
    detail: str = ""
    suppressed: int = 0
    target: str = ""
    membership: tuple[tuple[str, str], ...] = ()
    previous_membership: tuple[tuple[str, str], ...] = ()
