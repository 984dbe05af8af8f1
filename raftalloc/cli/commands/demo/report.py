"""The demo's result. `Report` field names are public JSON keys."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING

from raftalloc.cli.commands.demo.tally import quantile

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.cli.commands.demo.collect import Digests
    from raftalloc.cli.commands.demo.log import Fault
    from raftalloc.cli.commands.demo.tally import Tally
    from raftalloc.cli.output import Plain


@dataclass(frozen=True, slots=True)
class Judgement:
    """The oracle's violations, grouped by check."""

    lost: Sequence[Fault]
    duplicated: Sequence[Fault]
    over_capacity: Sequence[Fault]
    disagreements: Sequence[Fault]

    def all(self) -> list[Fault]:
        """Return the violations of all checks."""
        return [*self.lost, *self.duplicated, *self.over_capacity, *self.disagreements]


@dataclass(frozen=True, slots=True)
class Report:
    """The result of a run.

    `lost`, `duplicated` and `over_capacity` count distinct violations across replicas.
    `failover_ms` is the client-observed time from SIGKILL to the first response to a later request,
    or None if there was none.
    """

    acknowledged: int
    lost: int
    duplicated: int
    over_capacity: int
    digests_equal: bool
    failover_ms: float | None
    allocations_per_s: float
    p50_ms: float
    p99_ms: float
    replicas: int
    nodes: int
    agents: int
    invariants: str
    killed: str
    new_leader: str
    load_seconds: float
    index: int
    events: int
    left: int
    outcomes: dict[str, int] = field(default_factory=dict)
    rejected: dict[str, int] = field(default_factory=dict)
    faults: list[str] = field(default_factory=list)

    @property
    def passed(self) -> bool:
        """Whether grants were acknowledged, failover completed and every check passed."""
        clean = self.lost == self.duplicated == self.over_capacity == 0 and not self.faults
        sound = self.digests_equal and self.invariants == "ok"
        return clean and sound and self.acknowledged > 0 and self.failover_ms is not None

    def plain(self) -> dict[str, Plain]:
        """Return the report as a JSON-serializable dictionary."""
        return {**asdict(self), "passed": self.passed}


@dataclass(frozen=True, slots=True)
class Course:
    """The size and timeline of a run. Times are in seconds on the event loop's clock."""

    replicas: int
    nodes: int
    agents: int
    began: float
    ended: float
    killed_at: float
    killed: str
    new_leader: str
    left: int


def report_of(
    course: Course,
    tally: Tally,
    acknowledged: int,
    found: Digests,
    judgement: Judgement,
    events: int,
) -> Report:
    """Combine the measurements and check results into a report."""
    latencies = tally.latencies_ms()
    failover = tally.first_answer_after(course.killed_at)
    seconds = course.ended - course.began
    return Report(
        acknowledged=acknowledged,
        lost=_different(judgement.lost),
        duplicated=_different(judgement.duplicated),
        over_capacity=_different(judgement.over_capacity),
        digests_equal=found.equal and not judgement.disagreements,
        failover_ms=None if failover is None else round(failover * 1000, 1),
        allocations_per_s=round(tally.granted / seconds, 1),
        p50_ms=round(quantile(latencies, 0.5), 2),
        p99_ms=round(quantile(latencies, 0.99), 2),
        replicas=course.replicas,
        nodes=course.nodes,
        agents=course.agents,
        invariants=found.sound,
        killed=course.killed,
        new_leader=course.new_leader,
        load_seconds=round(seconds, 1),
        index=found.index,
        events=events,
        left=course.left,
        outcomes=tally.counts(),
        rejected=dict(sorted(tally.rejected.items())),
        faults=[
            f"{each.check} {each.replica} {each.index}: {each.message}" for each in judgement.all()
        ],
    )


def _different(faults: Sequence[Fault]) -> int:
    """Count each violation once, however many replicas show it."""
    return len({(fault.index, fault.message) for fault in faults})
