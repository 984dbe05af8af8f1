"""The results of a run. `scripts/chaos --help` defines the figures."""

from collections import Counter
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any, Final

from raftalloc.cli.commands.demo.stats import quantile

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

MONTHLY_DOWNTIME_MS: Final = 30 * 86_400_000 // 10_000
"""The downtime that 99.99% availability allows in 30 days."""
VIOLATIONS_PER_CHECK: Final = 10


@dataclass(frozen=True, slots=True)
class Violation:
    """A failed check. `replica` is empty for the whole cluster, and the log `index` may be 0."""

    check: str
    replica: str
    index: int
    message: str


@dataclass(frozen=True, slots=True)
class Round:
    """The timings of one fault. None means that the wait timed out.

    Attributes:
        gap_ms: From the fault to the first acknowledged write sent after it.
        slowest_ms: The longest write.
        back_ms: From the end of the fault until every replica had caught up.
        downtime_ms: The sum of all write stalls, and at least the gap.
        fails_over: Whether a running majority lost its leader.
        failed_calls: Calls that raised an error, or whose outcome stayed unknown.
    """

    fault: str
    victim: str
    gap_ms: float | None
    slowest_ms: float | None = None
    back_ms: float | None = None
    downtime_ms: float | None = None
    fails_over: bool = True
    failed_calls: int = 0


@dataclass(slots=True)
class Report:
    """The measurements and violations of one run."""

    seed: int
    rounds: list[Round] = field(default_factory=list)
    seconds: float = 0.0
    operations: dict[str, int] = field(default_factory=dict)
    violations: list[Violation] = field(default_factory=list)
    checks: dict[str, int] = field(default_factory=dict)
    etcd: dict[str, Any] = field(default_factory=dict)
    skipped: dict[str, str] = field(default_factory=dict)
    scenarios: dict[str, int] = field(default_factory=dict)
    soak: dict[str, Any] = field(default_factory=dict)

    def add(self, violations: Iterable[Violation]) -> None:
        """Keep the first violations of each check, because one bug can cause thousands."""
        counts = Counter(each.check for each in self.violations)
        for violation in violations:
            counts[violation.check] += 1
            if counts[violation.check] <= VIOLATIONS_PER_CHECK:
                self.violations.append(violation)

    @property
    def failovers_ms(self) -> list[float]:
        """The gap of each round in which writes resumed."""
        return [each.gap_ms for each in self.rounds if each.gap_ms is not None]

    @property
    def availability(self) -> float:
        """The fraction of the calls that were answered."""
        calls = sum(self.operations.values())
        return round(self.operations.get("ok", 0) / calls, 5) if calls else 1.0

    def to_json(self) -> dict[str, Any]:
        """Return the JSON report."""
        return {
            "seed": self.seed,
            "minutes": round(self.seconds / 60, 2),
            "operations": self.operations,
            "faults": {name: len(rounds) for name, rounds in self.by_fault().items()},
            "violations": [asdict(each) for each in self.violations],
            "failovers_ms": self.failovers_ms,
            "figures": {name: figures(rounds) for name, rounds in self.by_fault().items()},
            "totals": {name: figures(rounds) for name, rounds in self.totals().items()},
            "skipped": self.skipped,
            "scenarios": self.scenarios,
            "soak": self.soak,
            "availability": self.availability,
            "checks": self.checks,
            "etcd": self.etcd,
            "rounds": [asdict(each) for each in self.rounds],
        }

    def by_fault(self) -> dict[str, list[Round]]:
        """Group the rounds by fault, in order of first use."""
        summary: dict[str, list[Round]] = {}
        for each in self.rounds:
            summary.setdefault(each.fault, []).append(each)
        return summary

    def totals(self) -> dict[str, list[Round]]:
        """Return the rounds with a failover, and all rounds."""
        return {"failovers": [each for each in self.rounds if each.fails_over], "all": self.rounds}


def figures(rounds: Sequence[Round]) -> dict[str, float | int]:
    """Return the median, p99 and maximum of each timing, the mean downtime and the failed calls."""
    summary: dict[str, float | int] = {"rounds": len(rounds)}
    summary["failed_calls"] = sum(each.failed_calls for each in rounds)
    for name in ("gap_ms", "slowest_ms", "back_ms"):
        values = sorted(value for each in rounds if (value := getattr(each, name)) is not None)
        if values:
            summary |= {
                f"{name.removesuffix('_ms')}_median_ms": quantile(values, 0.5),
                f"{name.removesuffix('_ms')}_p99_ms": quantile(values, 0.99),
                f"{name.removesuffix('_ms')}_worst_ms": values[-1],
            }
    if downtimes := [each.downtime_ms for each in rounds if each.downtime_ms]:
        mean_ms = sum(downtimes) / len(downtimes)
        summary["downtime_mean_ms"] = round(mean_ms, 1)
        summary["faults_per_month"] = int(MONTHLY_DOWNTIME_MS / mean_ms)
    return summary


def table(report: Report) -> Iterable[str]:
    """Yield the text report, with a row for each fault and etcd setting."""
    gaps = f"{'median':>9} {'p99':>9} {'worst':>9}"
    costs = f"{'downtime':>9}  a month at 99.99%  failed calls"
    yield f"{'writes resumed after':<34} {'rounds':>6} {gaps} {costs}"
    by_fault = report.by_fault()
    for name, rounds in (by_fault | (report.totals() if len(by_fault) > 1 else {})).items():
        yield _line(f"raftalloc, {name}", figures(rounds))
    for setting, summary in report.etcd.items():
        yield _line(f"etcd {setting}, kill", summary | {"failed_calls": "-"})
    operations = " ".join(f"{name}={count}" for name, count in sorted(report.operations.items()))
    yield f"calls: {operations}"
    checks = " ".join(f"{name}={count}" for name, count in report.checks.items())
    yield f"checked: {checks}"
    if report.soak:
        yield from _soak_lines(report.soak)
    for name, why in report.skipped.items():
        yield f"skipped {name}: {why}"
    for violation in report.violations:
        where = f" {violation.replica}" if violation.replica else ""
        yield f"VIOLATION {violation.check}{where} {violation.index}: {violation.message}"
    yield f"{len(report.violations)} violations"


def _soak_lines(soak: dict[str, Any]) -> Iterable[str]:
    yield f"soak: {soak['grants_per_minute']} grants a minute; medians of each quarter of the run:"
    for name, trend in soak["trends"].items():
        values = " ".join(f"{value:9.1f}" for value in trend["quarters"])
        yield f"  {name:<18} {values}  {'level' if trend['level'] else 'GROWING'}"
    yield (
        f"disk per million grants: {soak['events_mb_per_million_grants']} MB of events, "
        f"{soak['rollups_mb_per_million_grants']} MB of rollups"
    )


def _line(name: str, summary: dict[str, Any]) -> str:
    values = [summary.get(f"gap_{which}_ms") for which in ("median", "p99", "worst")]
    values.append(summary.get("downtime_mean_ms"))
    texts = " ".join(f"{value:6.0f} ms" if value is not None else "        -" for value in values)
    costs = f"{summary.get('faults_per_month', '-'):>18} {summary.get('failed_calls', '-'):>13}"
    return f"{name:<34} {summary['rounds']:>6} {texts} {costs}"
