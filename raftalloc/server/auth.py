"""Who may ask for what only some may: principals by role, from `[roles]` of the configuration.

Checked by the replica that writes the log, where a request is submitted, before it costs an entry. The principal is the
name in the client's certificate (docs/security.md). Not checked are what-if and explain, which change nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftalloc.errors import Forbidden

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.api.v1 import allocator_pb2

EVERYBODY: Final = "*"


class Roles:
    """Principals by role."""

    def __init__(self, non_preemptible: str = EVERYBODY) -> None:
        """`non_preemptible`: the names of those who may be spared by preemption, with commas between; `*`: all."""
        self._non_preemptible = frozenset(name.strip() for name in non_preemptible.split(","))

    def check(
        self,
        requests: Iterable[allocator_pb2.AllocateRequest],
        principal: str,
        *,
        batch: bool = False,
    ) -> None:
        """Raise Forbidden, with field and remedy, for the first request that this principal may not make."""
        if not self._non_preemptible.isdisjoint((principal, EVERYBODY)):
            return
        for row, request in enumerate(requests):
            if request.non_preemptible:
                field = f"requests[{row}].non_preemptible" if batch else "non_preemptible"
                raise Forbidden(
                    f"{field}: principal {principal} has not the role; leave it out, "
                    f"or have {principal} named in [roles] non_preemptible of every replica"
                )
