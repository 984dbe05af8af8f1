"""The settings of a chaos run, and the order of its faults."""

import itertools
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

UPGRADE: Final = "upgrade"
CERTIFICATES: Final = "certificates"
HUNG_DISK: Final = "hung-disk"
SLOW_DISK: Final = "slow-disk"
SLOW_LEADER_DISK: Final = "slow-leader-disk"
LAG: Final = "lag"
BLOCKED_API: Final = "blocked-api"


@dataclass(frozen=True, slots=True)
class Plan:
    """One run.

    Attributes:
        bugs: Names from injection/planted_bugs.py.
        scenarios: Whether the feature scenarios run beside the agents, readers and watchers.
        soak_seconds: If set, the run lasts this long under the soak load, whatever `rounds` is.
    """

    faults: Sequence[str]
    rounds: int
    seed: int
    agents: int = 40
    nodes: int = 60
    replicas: int = 3
    bugs: Sequence[str] = ()
    encrypted: bool = True
    scenarios: bool = True
    soak_seconds: float = 0.0

    @property
    def replica_ids(self) -> list[str]:
        """The names of the replicas, and of their hosts."""
        return [f"n{number + 1}" for number in range(self.replicas)]

    @property
    def upgrades(self) -> bool:
        """Whether the cluster starts on the released software."""
        return UPGRADE in self.faults

    @property
    def retention_seconds(self) -> float:
        """A soak keeps events for a quarter of its length."""
        return self.soak_seconds / 4

    def schedule(self) -> Iterator[str]:
        """Yield the fault of each round, in turn. A soak's schedule has no end.

        An upgrade has one step per replica for the software, and then a restart on the new rules.
        The run is extended until it is complete.
        """
        steps, rounds = self.replicas + 1 if self.upgrades else 0, 0
        has_others = any(name != UPGRADE for name in self.faults)
        for name in itertools.cycle(self.faults):
            wants_more = has_others and (self.soak_seconds or rounds < self.rounds)
            if not (steps or wants_more):
                return
            if steps if name == UPGRADE else wants_more:
                steps -= name == UPGRADE
                rounds += 1
                yield name
