"""The settings of a chaos run, and the order of its faults."""

from __future__ import annotations

import itertools
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from tools.support.releases import RELEASES

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

UPGRADE: Final = "upgrade"
CERTIFICATES: Final = "certificates"
HUNG_DISK: Final = "hung-disk"
SLOW_DISK: Final = "slow-disk"
SLOW_LEADER_DISK: Final = "slow-leader-disk"
LAG: Final = "lag"
BLOCKED_API: Final = "blocked-api"
LATEST_RELEASE: Final = list(RELEASES)[-1]


@dataclass(frozen=True, slots=True)
class Plan:
    """One run.

    Attributes:
        bugs: Names from injection/planted_bugs.py.
        scenarios: Whether the feature scenarios run beside the agents, readers and watchers.
        soak_seconds: If set, the run lasts this long under the soak load, whatever `rounds` is.
        release: The version that an upgrade starts from.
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
    release: str = LATEST_RELEASE

    @property
    def replica_ids(self) -> list[str]:
        """The names of the replicas, and of their hosts."""
        return [f"n{number + 1}" for number in range(self.replicas)]

    @property
    def upgrades(self) -> bool:
        """Whether the cluster starts on the released software."""
        return UPGRADE in self.faults

    @property
    def starts_without_features(self) -> bool:
        """Whether the initial software lacks encryption, access control and most scenarios."""
        return self.upgrades and self.release == "0.1.0"

    @property
    def retention_seconds(self) -> float:
        """A soak keeps events for a quarter of its length."""
        return self.soak_seconds / 4

    def schedule(self) -> Iterator[str]:
        """Yield the fault of each round, in turn. A soak's schedule has no end.

        An upgrade has one step per replica for the software, and then either one per replica for
        encryption or a single restart on the new rules. The run is extended until it is complete.
        """
        restarts = self.replicas if self.starts_without_features else 1
        steps, rounds = self.replicas + restarts if self.upgrades else 0, 0
        has_others = any(name != UPGRADE for name in self.faults)
        for name in itertools.cycle(self.faults):
            wants_more = has_others and (self.soak_seconds or rounds < self.rounds)
            if not (steps or wants_more):
                return
            if name in (CERTIFICATES, BLOCKED_API) and steps:
                continue  # Released replicas do not survive it.
            if steps if name == UPGRADE else wants_more:
                steps -= name == UPGRADE
                rounds += 1
                yield name
