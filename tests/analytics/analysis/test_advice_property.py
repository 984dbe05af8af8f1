"""Apply each piece of capacity advice to a random workload, and let the scheduler decide it again.

The outcomes come from the state machine's events, and not from the rollups or the replay command.
"""

from dataclasses import replace
from random import Random  # noqa: TID251 - seeded

import pytest

from raftalloc.core import machine
from raftalloc.core.model.commands import BEST_FIT, FIRST_FIT, WORST_FIT, Cordon, RemoveNode, Tick
from raftalloc.core.model.events import Granted
from tests.analytics.analysis.advice import causes, for_pool, in_pool, removals
from tests.analytics.analysis.recorded import HOUR, RecordedLog
from tests.core.support.commands import allocate, node, quota
from tests.marks import campaign, heavy_after_first
from tests.replay.counterfactual.support import START_MS, MemoryLog

pytestmark = pytest.mark.slow

GB = 1024
END = 2 * HOUR
MODELS = {"batch": "", "train": "A100", "infer": "T4"}


class Scenario:
    """Three pools with a team each. One is short, or none, and another has far too many nodes."""

    def __init__(self, seed):
        rng = Random(seed)
        self.short, self.idle, _ = rng.sample(sorted(MODELS), 3)
        self.plant = ("nodes", "", "quota", "nodes", "cordon")[seed % 5]
        self.nodes, self.limits, self.cordoned, self.jobs = {}, {}, [], []
        for pool, model in MODELS.items():
            cores, gb = rng.choice([8, 16, 32]), rng.choice([32, 64, 128])
            plant = self.plant if pool == self.short else ""
            count = rng.randint(1, 2) if plant == "nodes" else rng.randint(4, 7)
            names = [f"{pool}{number}" for number in range(16 if pool == self.idle else count)]
            for name in names:
                devices = (model,) * 4 if model else ()
                size = {"cpu": cores * 1000 * rng.choice([1, 1, 2]), "memory": gb * GB}
                self.nodes[name] = node(name, devices, **size, **in_pool(pool))
            self.cordoned += names[1:] if plant == "cordon" else []
            self.limits[pool] = cores * 1000 if plant == "quota" else 10**7
            self._add_jobs(rng, pool, cores, gb, 24 if plant else 12)
        self.jobs.sort(key=lambda each: each[0])

    def _add_jobs(self, rng, pool, cores, gb, count):
        model = MODELS[pool]
        by_model = {"gpu_models": (model,)} if model else {}
        is_confined = rng.random() < 0.6 or (pool == self.short and not model)
        shared = {
            "policy": rng.choice([BEST_FIT, BEST_FIT, FIRST_FIT, WORST_FIT]),
            "wait_ms": rng.choice([0, HOUR * 1000]),
            **(for_pool(pool) if is_confined else by_model),
        }
        for number in range(count):
            size = {
                "cpu": rng.randint(1, cores * 3 // 4) * 1000,
                "memory": rng.randint(1, gb // 2) * GB,
            }
            size |= {"gpu": rng.choice([1000, 1000, 2000, 4000])} if model else {}
            duration_ms = rng.randint(5, 60) * 1000
            job = allocate(
                f"{pool}-{number}", agent_type=pool, duration_ms=duration_ms, **size, **shared
            )
            self.jobs.append((rng.randint(1, 120), job))

    def setup(self, removed=(), remedy=None):
        """Return the commands that build the cluster, with some advice applied as written."""
        fleet = [each for name, each in self.nodes.items() if name not in removed]
        limits, cordoned = dict(self.limits), self.cordoned
        if remedy:
            added = (f"added{number}" for number in range(remedy.add_nodes))
            fleet += [replace(self.nodes[remedy.like_node], node_id=name) for name in added]
            if remedy.cause == "quota":
                limits[remedy.name] += int(remedy.increase * 1000)
            cordoned = [name for name in cordoned if name not in remedy.nodes]
        quotas = [quota(name, cpu=limit) for name, limit in limits.items()]
        return [*fleet, *quotas, *(Cordon(name) for name in cordoned)]

    def record(self):
        log = RecordedLog(*self.setup())
        for at, job in self.jobs:
            log.at(at, job)
        log.at(END)
        return log

    def delays(self, *changes, **advice):
        """Return each job's wait in seconds. A rejected job counts as waiting until the end."""
        log, records = MemoryLog(), []
        log.submit_at(0, *self.setup(**advice), *changes)
        for at, command in (*self.jobs, (END, Tick())):
            while 0 < (due_ms := machine.next_due_ms(log.state)) < START_MS + at * 1000:
                records += log.submit_at(
                    (max(due_ms, log.state.now_ms) - START_MS) / 1000, Tick()
                ).events
            records += log.submit_at(at, command).events
        grants = [each.event for each in records if isinstance(each.event, Granted)]
        waits = {each.agent_id: each.waited_ms / 1000 for each in grants}
        return {job.agent_id: waits.get(job.agent_id, END) for _, job in self.jobs}


def team_of(bottleneck):
    model = "".join(bottleneck.gpu_models)
    return bottleneck.name or (model and next(pool for pool in MODELS if MODELS[pool] == model))


def check_advice(seed):
    """Check all advice. Return whether the idle nodes got some, and whether any shortage did."""
    scenario = Scenario(seed)
    log, before = scenario.record(), scenario.delays()
    spare = removals(log)
    after = scenario.delays(removed=spare)
    assert [job for job in before if after[job] > before[job]] == [], (seed, spare)
    relieved = set()
    for remedy in causes(log):
        if remedy.increase or remedy.nodes:
            after = scenario.delays(remedy=remedy)
            named = [job for job in before if job.startswith(team_of(remedy))]
            assert sum(after[job] - before[job] for job in named) < 0, (seed, remedy)
            relieved |= {job.partition("-")[0] for job in named if after[job] < before[job]}
        if remedy.like_node:
            pool = remedy.like_node.rstrip("0123456789")
            assert not any(name.startswith(pool) for name in spare), (seed, remedy)
    found_idle = any(name.startswith(scenario.idle) for name in spare)
    return found_idle, scenario.short in relieved if scenario.plant else None


@pytest.mark.parametrize(
    "seeds",
    heavy_after_first(
        [range(2), *(range(n, n + 10) for n in campaign(short=[2], long=[2, 12, 22, 32]))]
    ),
)
def test_advice_is_safe_and_finds_what_was_planted(seeds):
    for results in zip(*map(check_advice, seeds), strict=True):
        assert results.count(True) >= 9 * results.count(False)


@pytest.mark.heavy
def test_removal_delays_nothing_in_a_running_or_a_rebuilt_cluster():
    # The first five have close placements or fair shares, which other fleet totals would tip.
    for seed in (29, 85, 112, 213, 322, *range(400, 400 + campaign(short=0, long=300))):
        scenario = Scenario(seed)
        spare, before = removals(scenario.record()), scenario.delays()
        for after in scenario.delays(*map(RemoveNode, spare)), scenario.delays(removed=spare):
            assert [job for job in before if after[job] > before[job]] == [], (seed, spare)
