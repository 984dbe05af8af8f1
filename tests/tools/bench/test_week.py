"""The simulated week, and the ledger that measures it."""

from dataclasses import replace

from raftalloc.core.model.commands import MEDIUM
from raftalloc.core.model.events import Ended, Granted, NodeRegistered, Queued, Sought
from tests.core.support.commands import allocate, node
from tests.core.support.harness import HOUR, Harness
from tools.bench.scheduling.week import table, workload
from tools.bench.scheduling.week.ledger import Attempt, Ledger
from tools.bench.scheduling.week.simulation import Scenario
from tools.bench.scheduling.week.workload import Task


def test_ledger_measures_a_schedule_that_wastes_time():
    requests = (allocate(cpu=2, workflow_id=name, wait_ms=HOUR) for name in "01")
    harness = Harness(node("n", cpu=2), *requests)
    (first,) = harness.events(Granted)
    ledger = Ledger()
    ledger.attempts += [Attempt(Task("a", 0, MEDIUM, {"cpu": 2}, HOUR), 10) for _ in range(2)]
    ledger.record(10, [*harness.events(NodeRegistered), first, *harness.events(Queued)])
    ledger.record(20, [Sought(2, 30)])
    ledger.record(30, [Sought(2, 40)])
    ledger.record(40, [Ended(first.allocation_id, "PREEMPTED", "a", "0", "n")])
    ledger.record(45, [replace(first, workflow_id="1")])
    assert ledger.attempts[1].wait_ms == 35
    assert ledger.mean_wait_ms(MEDIUM, until_ms=30) == 10
    assert ledger.attempts[1].fitting_ms == 5
    assert ledger.lost == {"PREEMPTED": 60}
    assert ledger.idle_searches == 1


def test_ledger_counts_a_grant_above_its_types_limit():
    requests = (allocate(cpu=8000, workflow_id=name) for name in "01")
    tasks = (Task("policy_analyzer", agent, MEDIUM, {"cpu": 8000}, HOUR) for agent in range(2))
    ledger = Ledger()
    ledger.attempts += [Attempt(task, 10) for task in tasks]
    ledger.record(10, Harness(node("n", cpu=16_000), *requests).events(Granted))
    assert ledger.excess_grants == 1


def test_generated_ids_get_the_schedule_of_tidy_ones():
    scenario = Scenario(seed=1, has_backlog=True, span_ms=3 * HOUR)
    figures = {label: value for label, value, _ in table.rows([scenario])}
    assert figures["useful work"] > 0
    assert figures["grants above a limit"] == 0
    assert figures["largest difference from a share with tidy IDs"] == 0


def test_delay_of_a_task_sums_its_waits_and_lost_runs():
    (_, retried), (_, undelayed), *_ = workload.arrivals(seed=1)
    ledger = Ledger()
    ledger.attempts = [
        Attempt(retried, 0, wait_ms=10, lost_ms=30),
        Attempt(retried, 0, wait_ms=20),
        Attempt(undelayed, 0),
    ]
    assert ledger.mean_delay_ms() == 30
