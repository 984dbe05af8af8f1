"""Compare variants of the week. Each figure pools the runs of all seeds, unless it names one."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from math import inf
from statistics import fmean
from typing import Final

from raftalloc.core.model.commands import CRITICAL, PRIORITY_NAMES
from raftalloc.core.model.rules import RULES_8
from tools.bench.scheduling.backlog import DAY_MS, HOUR_MS, MINUTE_MS
from tools.bench.scheduling.week.estimates import Estimates
from tools.bench.scheduling.week.ledger import Ledger
from tools.bench.scheduling.week.simulation import START_MS, Scenario, Week
from tools.bench.scheduling.week.workload import AGENT_TYPES, tidy_id

Row = tuple[str, float, str]
"""A label, a value and its unit."""
ESTIMATE_EVERY: Final = 10
ESTIMATE_EVERY_IN_BACKLOG: Final = 40
"""An estimate takes seconds. Each of these rates samples five or six waits in a week."""
_CORE_HOUR: Final = 1000 * HOUR_MS


def rows(scenarios: Sequence[Scenario]) -> Iterator[Row]:
    """Run the scenarios and their variants."""

    def run_variant(change: Callable[[Scenario], Scenario]) -> list[Ledger]:
        return [Week(change(each)).run() for each in scenarios]

    def first_day(scenario: Scenario) -> Scenario:
        return replace(scenario, span_ms=min(scenario.span_ms, DAY_MS))

    weeks = [Week(_with_estimates(each)) for each in scenarios]
    ledgers = [week.run() for week in weeks]
    yield from _compare_ids(ledgers, run_variant(lambda each: replace(each, agent_id=tidy_id)))
    without_window = run_variant(lambda each: replace(first_day(each), has_distant_window=False))
    yield from _compare_windows(ledgers, without_window)
    released = run_variant(lambda each: replace(each, rules=RULES_8))
    yield from _compare_rules(ledgers, released)
    for label, value, unit in summarize(
        run_variant(lambda each: replace(each, has_preemption=False))
    ):
        yield f"{label}, without preemption", value, unit
    yield from _judge_estimates([week.estimates for week in weeks])
    for scenario, new, old in zip(scenarios, ledgers, released, strict=True):
        for label, value, unit in _compare_rules([new], [old]):
            yield f"seed {scenario.seed}, {label}", value, unit


def _with_estimates(scenario: Scenario) -> Scenario:
    every = ESTIMATE_EVERY_IN_BACKLOG if scenario.has_backlog else ESTIMATE_EVERY
    return replace(scenario, estimate_every=every)


def _compare_rules(newest: Sequence[Ledger], released: Sequence[Ledger]) -> Iterator[Row]:
    for new, old in zip(summarize(newest), summarize(released), strict=True):
        yield from _with_baseline(new, old[1], "rules 8")


def summarize(ledgers: Sequence[Ledger]) -> Iterator[Row]:
    """Yield the figures that rules versions are compared by, as means over the runs."""

    def mean(figure: Callable[[Ledger], float]) -> float:
        return fmean(map(figure, ledgers))

    fitting_ms = mean(lambda run: sum(each.fitting_ms for each in run.attempts))
    longest_ms = mean(lambda run: max(each.wait_ms for each in run.attempts))
    yield "waiting while the request fits", fitting_ms / HOUR_MS, "h"
    yield "mean CRITICAL wait", _mean_minutes(ledgers, CRITICAL), "min"
    yield "mean delay of a task", mean(Ledger.mean_delay_ms) / MINUTE_MS, "min"
    yield "longest wait", longest_ms / HOUR_MS, "h"
    yield "lost work", mean(lambda run: run.lost.total()) / _CORE_HOUR, "core-h"
    yield (
        "useful work",
        mean(lambda run: run.used.total() - run.lost.total()) / _CORE_HOUR,
        "core-h",
    )
    yield "victim searches while nothing changes", mean(lambda run: run.idle_searches), ""


def _mean_minutes(ledgers: Sequence[Ledger], priority: int, until_ms: float = inf) -> float:
    return fmean(each.mean_wait_ms(priority, until_ms) for each in ledgers) / MINUTE_MS


def _with_baseline(row: Row, baseline: float, name: str) -> Iterator[Row]:
    label, _, unit = row
    yield row
    yield f"{label}, {name}", baseline, unit


def _compare_ids(generated: Sequence[Ledger], tidy: Sequence[Ledger]) -> Iterator[Row]:
    excess = "grants above a limit", sum(each.excess_grants for each in generated), ""
    yield from _with_baseline(excess, sum(each.excess_grants for each in tidy), "tidy IDs")
    differences = (
        abs(first.used[name] / first.used.total() - second.used[name] / second.used.total())
        for first, second in zip(generated, tidy, strict=True)
        for name in AGENT_TYPES
    )
    yield "largest difference from a share with tidy IDs", 100 * max(differences), "points"


def _compare_windows(booked: Sequence[Ledger], unbooked: Sequence[Ledger]) -> Iterator[Row]:
    for priority, name in PRIORITY_NAMES.items():
        row = (
            f"mean {name} wait on day 1",
            _mean_minutes(booked, priority, START_MS + DAY_MS),
            "min",
        )
        yield from _with_baseline(row, _mean_minutes(unbooked, priority), "no window ahead")


def _judge_estimates(samples: Sequence[Estimates]) -> Iterator[Row]:
    answered = sum(len(each.answers) for each in samples)
    yield "sampled waits of over a minute", answered + sum(len(s.unanswered) for s in samples), ""
    yield "sampled waits with an estimate or a range", answered, ""
    yield "sampled waits that ended as predicted", sum(sum(s.verdicts()) for s in samples), ""
