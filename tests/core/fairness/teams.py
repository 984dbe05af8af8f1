"""The ways in which competing teams differ, and the shares that weighted max-min fairness gives them."""

from dataclasses import dataclass, replace

from raftalloc import Priority


@dataclass(frozen=True)
class Team:
    """Workers that each make one call after another. A department can have none.

    Attributes:
        weight: None for an agent type without a quota.
        agents: The number of agent IDs among which the workers are divided.
        workflows: The number of workflow IDs of each agent. Each pair has a limiter.
        call_s: The mean length of a call.
        estimate: The tokens that a call is admitted with, if not the `tokens` that it uses.
        period_s: The shortest time between the starts of one worker's calls.
        other_cores: Unrelated work.
    """

    name: str
    weight: float | None = 1
    parent: str = ""
    priority: Priority = Priority.MEDIUM
    workers: int = 12
    agents: int = 1
    workflows: int = 1
    call_s: float = 0.5
    tokens: int = 0
    estimate: int = 0
    period_s: float = 0
    other_cores: int = 0


A, B = Team("a"), Team("b")
DEPARTMENT = Team("d", workers=0)
CHILDREN = [Team(name, parent="d") for name in "xyz"]
DIFFERENCES = {
    "priority": [replace(A, priority=Priority.HIGH, workers=30), replace(B, weight=4, agents=12)],
    "weight": [replace(A, weight=4, workers=24), B],
    "weight_against_agents": [replace(A, weight=4, workers=24), replace(B, agents=12)],
    "agents": [replace(A, agents=12), B],
    "backlog": [replace(A, agents=100, workers=100), replace(B, agents=12)],
    "workflows": [replace(A, workflows=12), B],
    "no_quota": [replace(A, weight=None, agents=12), B, Team("c", None), Team("e", 2)],
    "call_length": [replace(A, call_s=5, workers=60), B],
    "unrelated_work": [replace(A, other_cores=80, agents=3), B],
    "child_quotas": [DEPARTMENT, *CHILDREN, B],
    "nested_weights": [replace(DEPARTMENT, weight=4), Team("x", 3, "d"), CHILDREN[1], B],
    "departments_own_agents": [Team("d", 4, agents=12), CHILDREN[0], B],
    "unused_share": [replace(A, agents=12), B, Team("c", 4, workers=1, period_s=1)],
}


def water_fill(capacity, claims):
    """Divide a capacity among {name: (weight, demand)} by progressive filling."""
    shares = {}
    weights = sum(weight for weight, _ in claims.values())
    for name, (weight, demand) in sorted(claims.items(), key=lambda each: each[1][1] / each[1][0]):
        shares[name] = min(demand, capacity * weight / weights)
        capacity -= shares[name]
        weights -= weight
    return shares


def fair_shares(unit, capacity, teams):
    """Fill by priority, then by department, and then within each department."""

    def demand(team):
        size = {"requests": 1, "tokens": team.tokens, "concurrency": team.call_s}[unit]
        return team.workers * size / max(team.call_s, team.period_s) / capacity

    def members(top):
        children = {
            each.name: (each.weight, demand(each)) for each in teams if each.parent == top.name
        }
        return {top.name: (1, demand(top)), **children}

    shares = {}
    for priority in sorted({team.priority for team in teams}, reverse=True):
        tops = [team for team in teams if team.priority == priority and not team.parent]
        claims = {
            top.name: (top.weight or 1, sum(d for _, d in members(top).values())) for top in tops
        }
        totals = water_fill(1 - sum(shares.values()), claims)
        for top in tops:
            shares |= water_fill(totals[top.name], members(top))
    return shares
