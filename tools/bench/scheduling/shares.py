"""Backlogged teams and agents, to check that each gets its share of the cores.

Every workload runs with default settings. With `is_timed`, its jobs declare a duration.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from random import Random  # noqa: TID251 - seeded
from typing import Final

from raftalloc.core.model.commands import (
    Allocate,
    ApplyQuotas,
    Command,
    Cordon,
    RegisterNode,
    Uncordon,
)
from raftalloc.core.model.events import Granted
from raftalloc.core.model.fleet.pools import POOL_ATTRIBUTE, SetPool
from raftalloc.core.model.quotas.quota_spec import QuotaNode, QuotaSpec
from tools.bench.scheduling.backlog import DAY_MS, HOUR_MS, MINUTE_MS, Simulation, cpu_nodes, job

RUN_MS: Final = 30 * MINUTE_MS
"""The mean run time. Runs vary by a third, so that releases do not coincide."""
WARM_UP_MS: Final = HOUR_MS
"""The time that the first to submit, who takes every core, needs to give them back."""
AgentName = tuple[str, str]


def _request(team: str, agent: str = "", *, cores: int = 1, is_timed: bool) -> Allocate:
    request = job(team, 1_000 * cores, duration_ms=2 * RUN_MS * is_timed)
    return replace(request, agent_id=agent or team)


def _team(name: str, *, nominal: int = 0, weight: int = 1) -> QuotaNode:
    spec = QuotaSpec(nominal=(("cpu", 1_000 * nominal),) if nominal else ())
    return QuotaNode(name, "root", weight=1_000 * weight, allowance=spec)


def _simulate(setup: Sequence[Command], requests: Sequence[Allocate], hours: int) -> Simulation:
    """Run the requests. Those without cores hold their resources throughout."""
    rng = Random(1)

    def run_ms(grant: Granted) -> int:
        is_service = "cpu" not in dict(grant.demand)
        return 7 * DAY_MS if is_service else rng.randint(2 * RUN_MS // 3, 4 * RUN_MS // 3)

    simulation = Simulation(*setup, *requests, run_ms=run_ms)
    simulation.run_until(WARM_UP_MS + hours * HOUR_MS)
    return simulation


def _mean_cores(simulation: Simulation, *, except_on: str = "") -> dict[AgentName, float]:
    """Return the cores that each (team, agent) held on average after the warm-up."""
    until_ms = simulation.state.now_ms
    used: Counter[AgentName] = Counter()
    for run in simulation.runs:
        grant = run.grant
        if not except_on or grant.node_id != except_on:
            overlap_ms = max(0, min(run.end_ms, until_ms) - max(run.start_ms, WARM_UP_MS))
            used[grant.agent_type, grant.agent_id] += overlap_ms * dict(grant.demand).get("cpu", 0)
    return {name: amount / 1_000 / (until_ms - WARM_UP_MS) for name, amount in used.items()}


def _backlog(team: str, agent: str = "", *, is_timed: bool) -> Allocate:
    return replace(_request(team, agent, is_timed=is_timed), count=10_000)


def nominal_owner_cores(hours: int, *, is_timed: bool) -> float:
    """Return the cores of an owner of 14 of 16, beside an owner of 2 that submits first."""
    quotas = ApplyQuotas((_team("owner", nominal=14), _team("guest", nominal=2)))
    backlogs = [_backlog(team, is_timed=is_timed) for team in ("guest", "owner")]
    simulation = _simulate([*cpu_nodes(1, 16), quotas], backlogs, hours)
    return _mean_cores(simulation)["owner", "owner"]


def database_holder_percent(hours: int, *, is_timed: bool) -> float:
    """Return the share of 64 cores of a team that holds a whole database, beside an equal team."""
    setup = [*cpu_nodes(1, 64), RegisterNode("db", True, (("db_connections", 20),))]
    requests = [job("holder", 20, "db_connections")]
    requests += [_backlog(team, is_timed=is_timed) for team in ("other", "holder")]
    return 100 * _mean_cores(_simulate(setup, requests, hours))["holder", "holder"] / 64


def pool_holder_percent(hours: int, *, is_timed: bool) -> float:
    """Return the share of 16 shared cores of a team that fills its own pool, beside an equal team."""
    own = RegisterNode("own", False, (("cpu", 32_000),), attributes=((POOL_ATTRIBUTE, "own"),))
    setup = [*cpu_nodes(1, 16), SetPool("own", dedicated_to=("holder",)), own]
    backlogs = [_backlog(team, is_timed=is_timed) for team in ("other", "holder")]
    simulation = _simulate(setup, backlogs, hours)
    return 100 * _mean_cores(simulation, except_on="own").get(("holder", "holder"), 0) / 16


def starts_before_new_agent(*, is_timed: bool) -> int:
    """Count the starts of one agent's backlog while a short job of another agent of its type waits."""
    backlog = [_request("analyzer", "analyzer_01", is_timed=is_timed)] * 1_000
    simulation = _simulate(cpu_nodes(1, 8), backlog, hours=0)
    since = len(simulation.runs)
    short = replace(job("analyzer", duration_ms=MINUTE_MS * is_timed), agent_id="analyzer_02")
    simulation.submit(short)
    simulation.run_until(WARM_UP_MS + 2 * RUN_MS)
    return [*(run.grant.agent_id for run in simulation.runs[since:]), "analyzer_02"].index(
        "analyzer_02"
    )


@dataclass(frozen=True)
class Claim:
    """A party to a max-min fair division, in cores."""

    demand: int
    weight: int = 1
    nominal: int = 0


def max_min(capacity: Fraction, claims: Mapping[str, Claim]) -> dict[str, Fraction]:
    """Give each claim its nominal, and divide the rest by progressive filling.

    This is the textbook algorithm (Bertsekas and Gallager, "Data Networks", 6.5.2), and shares no code
    with the scheduler. The nominals must fit.
    """
    amounts = {name: Fraction(min(claim.nominal, claim.demand)) for name, claim in claims.items()}
    while unmet := [name for name, claim in claims.items() if amounts[name] < claim.demand]:
        left = capacity - sum(amounts.values())
        if not left:
            break
        until_met = ((claims[name].demand - amounts[name]) / claims[name].weight for name in unmet)
        step = min(left / sum(claims[name].weight for name in unmet), *until_met)
        for name in unmet:
            amounts[name] += step * claims[name].weight
    return amounts


def max_min_error(seed: int, hours: int, *, is_timed: bool) -> float:
    """Return the furthest that a random team or agent is from its max-min fair share, in points.

    An agent either has an endless backlog, or keeps a few jobs running.
    """
    rng = Random(seed)
    nodes, cores = rng.choice(((1, 64), (2, 32), (4, 16)))
    capacity = nodes * cores
    agents: dict[str, dict[str, Claim]] = {}
    teams: dict[str, Claim] = {}
    unassigned = capacity
    for number in range(rng.randint(2, 4)):
        demands = [rng.choice((capacity, capacity, 2, 6)) for _ in range(rng.randint(1, 3))]
        nominal = rng.choice((0, rng.randint(0, unassigned)))
        unassigned -= nominal
        agents[f"team{number}"] = {f"agent{at}": Claim(each) for at, each in enumerate(demands)}
        teams[f"team{number}"] = Claim(sum(demands), rng.randint(1, 4), nominal)

    quotas = (_team(name, nominal=each.nominal, weight=each.weight) for name, each in teams.items())
    sizes = {(team, agent): rng.choice((1, 2)) for team in teams for agent in agents[team]}
    simulation = Simulation(
        *cpu_nodes(nodes, cores),
        ApplyQuotas(tuple(quotas)),
        run_ms=lambda _: rng.randint(2 * RUN_MS // 3, 4 * RUN_MS // 3),
        follows_release=True,
        successor=lambda grant: _request(
            grant.agent_type,
            grant.agent_id,
            cores=sizes[grant.agent_type, grant.agent_id],
            is_timed=is_timed,
        ),
    )
    requests = [
        _request(team, agent, cores=size, is_timed=is_timed)
        for (team, agent), size in sizes.items()
        for _ in range(agents[team][agent].demand // size)
    ]
    names = [f"n{number}" for number in range(nodes)]
    simulation.submit(*map(Cordon, names), *requests, *map(Uncordon, names))
    simulation.run_until(WARM_UP_MS + hours * HOUR_MS)

    held = _mean_cores(simulation)
    errors = []
    for team, fair in max_min(Fraction(capacity), teams).items():
        by_agent = max_min(fair, agents[team])
        errors += [held.get((team, agent), 0) - amount for agent, amount in by_agent.items()]
        errors.append(sum(held.get((team, agent), 0) for agent in by_agent) - fair)
    return 100 * max(map(abs, errors)) / capacity
