"""The facts that every oracle uses: the committed log, the programs' calls and the injected faults."""

import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from tools.simulation.real_clients.process import Periods

if TYPE_CHECKING:
    from collections.abc import Callable

    from tools.simulation.loop import VirtualLoop
    from tools.simulation.real_clients.calls import Calls
    from tools.simulation.real_clients.ledger import Ledger
    from tools.simulation.real_clients.process import ClientProcess

PROMPT_SECONDS = 2.0
"""How long anything may take for a process that has not had a fault for `RECOVERY_SECONDS`."""
RECOVERY_SECONDS = 16.0
"""The time to notice a dead connection, and the longest backoff of a long poll."""


@dataclass
class Facts:
    loop: VirtualLoop
    ledger: Ledger
    calls: Calls
    report: Callable[[str, str], None]
    outages: Periods = field(default_factory=Periods)
    """When a client may have been unable to find a leader."""
    leader_since: float = math.inf
    """Since when the current leader has been serving."""

    @property
    def now(self) -> float:
        return self.loop.now

    def has_fault(self, process: ClientProcess, start: float, end: float) -> bool:
        return process.impaired.overlaps(start, end) or self.outages.overlaps(start, end)

    def is_overdue(self, process: ClientProcess, since: float) -> bool:
        """Return whether a process has had enough time without a fault to react to something."""
        now = self.now
        if now <= since + PROMPT_SECONDS:
            return False
        return not self.has_fault(process, now - PROMPT_SECONDS - RECOVERY_SECONDS, now)
