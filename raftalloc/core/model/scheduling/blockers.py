"""Name the cause that made a request wait or fail.

Events store a blocker as one string, `TYPE:KIND:NAME`, so that it can be a dimension of the rollups.
The format and the type names are permanent.
"""

from typing import Final, NamedTuple

from raftalloc.core.model import rejections
from raftalloc.core.model.events import Queued, Refused
from raftalloc.core.model.resources.gpu_models import MODEL_PREFIX
from raftalloc.core.model.resources.sum_kinds import amount_against

RESOURCE: Final = "resource"
POOL: Final = "pool"
DEDICATED_POOL: Final = "dedicated_pool"
"""The request would have fitted in a pool that is closed to it."""
QUOTA: Final = "quota"
"""A quota's limit on a kind, or on its number of allocations if the kind is empty."""
AGENT_LIMIT: Final = "agent_limit"
BORROWING: Final = "borrowing"
BUDGET: Final = "budget"
RATE_LIMIT: Final = "rate_limit"
"""The kind is a dimension. The name is the provider, then `SCOPE_SEPARATOR` and any scope."""
PROVIDER_HEALTH: Final = "provider"
"""The kind is the reason that the provider takes no calls, such as `BREAKER_OPEN`."""
NODE_LOAD: Final = "node_load"
PLACEMENT: Final = "placement"
"""No node matches the request, whatever is free. The kind is the request field at fault."""
PREEMPTION: Final = "preemption"
RESERVATION: Final = "reservation"
"""The request names a reservation that is not open or has too little left."""
UNKNOWN: Final = "unknown"
"""The request was queued under rules version 1, which records no blocker."""

SCOPE_SEPARATOR: Final = "\t"
"""Names cannot contain control characters."""

_STORED_MODEL_PREFIX: Final = "gpu="
"""Stands for the `gpu:` of a model kind, since colons separate the fields."""

_QUOTA_TYPES: Final = {
    "borrowing": BORROWING,
    "agent_id": AGENT_LIMIT,
    "agent_id.count": AGENT_LIMIT,
}
"""By rejection field."""


class Blocker(NamedTuple):
    """A cause of waiting or rejection."""

    type: str
    kind: str = ""
    name: str = ""

    def encode(self) -> str:
        return ":".join(
            (self.type, self.kind.replace(MODEL_PREFIX, _STORED_MODEL_PREFIX), self.name)
        )

    @classmethod
    def decode(cls, text: str) -> Blocker:
        blocker = cls(*text.split(":", 2))
        model = blocker.kind.removeprefix(_STORED_MODEL_PREFIX)
        return blocker if model == blocker.kind else blocker._replace(kind=MODEL_PREFIX + model)


def hide_foreign_pool(blocker: str) -> str:
    """Drop the name of a pool that is closed to the request, since it belongs to another tenant."""
    if not blocker.startswith(f"{DEDICATED_POOL}:"):
        return blocker
    return Blocker.decode(blocker)._replace(name="").encode()


def classify_rejection(rejection: rejections.Rejection | Refused) -> Blocker | None:
    """Return the cause that a rejection names, or None if the request lacked nothing."""
    code = rejection.code
    field = rejection.field
    subject = rejection.subject
    kind = next((name.partition(".")[2] for name, _ in rejection.numbers if "." in name), "")
    match code:
        case rejections.QUOTA_EXCEEDED:
            return Blocker(_QUOTA_TYPES.get(field, QUOTA), kind, subject)
        case rejections.BUDGET_EXCEEDED:
            return Blocker(BUDGET, kind, subject)
        case rejections.NO_CAPACITY:
            return Blocker(RESOURCE, kind)
        case rejections.POOL_DEDICATED:
            return Blocker(DEDICATED_POOL, "", subject)
        case rejections.NODE_THROTTLED:
            return Blocker(NODE_LOAD, field.removesuffix("_threshold"))
        case rejections.UNSATISFIABLE:
            return Blocker(PLACEMENT, field)
        case _:
            return None


def queued_blocker(event: Queued) -> str:
    """Return the blocker of a pending request. It is never empty."""
    if event.reservation_id:
        return Blocker(RESERVATION).encode()
    return event.blocker or Blocker(PREEMPTION if event.again_of else UNKNOWN).encode()


def blocked_amount(event: Queued) -> int:
    """Return one member's amount of the kind that blocked it, or 0 if no kind did."""
    kind = Blocker.decode(queued_blocker(event)).kind
    return amount_against(event.mean_demand(), kind)


def refused_blocker(event: Refused) -> str:
    """Return the blocker of a rejected command, or an empty string if nothing was short."""
    if event.blocker:
        return event.blocker
    blocker = classify_rejection(event)
    return blocker.encode() if blocker else ""
