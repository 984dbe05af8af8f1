"""Resolve a rate limit's patch."""

from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import throttle_pb2 as pb
from raftalloc.client.model.patches.limits import DIMENSIONS, apply_limit_patch
from raftalloc.core.model.quantities import DURATION_MS_MAX, NO_LIMIT_DIGEST
from raftalloc.errors import InvalidRequest
from raftalloc.server import validation
from raftalloc.values.rates import COUNT_MAX

if TYPE_CHECKING:
    from raftalloc.api.v1.throttle_pb2 import GetLimitResponse

CHANGES_MAX: Final = 100


def check_limit_patch(patch: pb.LimitPatch) -> None:
    """Raise InvalidRequest for a patch that cannot be merged. Its values are checked in the result."""
    for name, changes in (("rates", patch.rates), ("bursts", patch.bursts)):
        validation.max_items(f"patch.{name}", changes, CHANGES_MAX)
        for index, change in enumerate(changes):
            field = f"patch.{name}[{index}]"
            if change.dimension not in DIMENSIONS:
                problem = f"{validation.quote(change.dimension)} is not a dimension"
                raise InvalidRequest(
                    f"{field}.dimension", problem, f"use one of {', '.join(DIMENSIONS)}"
                )
            validation.int_in_range(f"{field}.amount", change.amount, 0, COUNT_MAX)
            shortest_ms = 1 if name == "rates" and change.amount else 0
            validation.int_in_range(
                f"{field}.period_ms", change.period_ms, shortest_ms, DURATION_MS_MAX
            )


def resolve_limit(patch: pb.LimitPatch, stored: GetLimitResponse | None) -> pb.SetLimitRequest:
    """Return the request that stores the limit after a checked patch. Raises InvalidRequest."""
    stored = stored or pb.GetLimitResponse(digest=NO_LIMIT_DIGEST)
    limit = apply_limit_patch(stored.status.limit, patch)
    return pb.SetLimitRequest(limit=limit, digest=stored.digest)
