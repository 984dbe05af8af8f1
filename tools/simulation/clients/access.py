"""A caller that changes bindings and credentials, so that faults and snapshots cover that state."""

from typing import TYPE_CHECKING

from raftalloc.core.model.cluster import access
from raftalloc.core.model.commands import HIGH
from tools.simulation.clients.allocations import Caller

if TYPE_CHECKING:
    from raftalloc.core.model.commands import Command

PRINCIPALS = ("ana", "ben", access.LOCAL)


class AccessAdministrator(Caller):
    """The core invariants check that an administrator always remains."""

    def _next_command(self) -> Command:
        rng = self._rng
        principal, number = rng.choice(PRINCIPALS), int(rng.random() * 1_000)
        role = rng.choice((access.ADMIN, "agent", "custom"))
        return rng.choice(
            (
                access.Bind(principal, role, rng.choice(("", "team")), "", HIGH),
                access.Unbind(principal),
                access.SetRole("custom", (access.VIEW,)),
                access.DeleteRole("custom"),
                access.IssueToken(f"{number:032x}", principal, 1 + number),
                access.RevokeCertificate(f"{number:x}"),
            )
        )
