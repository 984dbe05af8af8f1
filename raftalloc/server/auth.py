"""Role checks, configured by `[roles]` in cluster.toml.

The leader checks roles before it proposes a request, so a forbidden request costs no log entry. The
principal is the name in the client certificate (docs/guides/secure.md). What-if and explain calls
change nothing and are not checked.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftalloc.errors import Forbidden

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.api.v1 import allocator_pb2

ALL_PRINCIPALS: Final = "*"


class Roles:
    """The principals that hold each role."""

    def __init__(self, non_preemptible: str = ALL_PRINCIPALS, operator: str = "") -> None:
        """Parse comma-separated lists of principals. `*` matches all."""
        self._non_preemptible = frozenset(name.strip() for name in non_preemptible.split(","))
        self._operators = frozenset(name.strip() for name in operator.split(","))

    def check_operator(self, principal: str) -> None:
        """Raise Forbidden unless the principal may end other principals' allocations."""
        if self._operators.isdisjoint((principal, ALL_PRINCIPALS)):
            raise Forbidden(
                f"principal {principal} may not terminate allocations; release your own instead, "
                f"or add {principal} to [roles] operator on every replica"
            )

    def check(
        self,
        requests: Iterable[allocator_pb2.AllocateRequest],
        principal: str,
        *,
        batch: bool = False,
    ) -> None:
        """Raise Forbidden for the first request that needs a role the principal lacks."""
        if not self._non_preemptible.isdisjoint((principal, ALL_PRINCIPALS)):
            return
        for row, request in enumerate(requests):
            if request.non_preemptible:
                field = f"requests[{row}].non_preemptible" if batch else "non_preemptible"
                raise Forbidden(
                    f"{field}: principal {principal} does not have this role; omit the field, "
                    f"or add {principal} to [roles] non_preemptible on every replica"
                )
