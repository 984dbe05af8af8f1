"""Measure what teams hold of a rate or a concurrency limit, with real limiters on a virtual clock."""

import math
from random import Random  # noqa: TID251 - seeded

from raftalloc.core.invariants import check
from raftalloc.core.model.commands import WEIGHT_ONE, SetQuota
from tests.client.throttle.harness import Cluster, passed
from tests.core.support.commands import allocate, node


class Contest:
    """Teams under one limit, which takes the arguments of `set_rate_limit`."""

    def __init__(self, teams, **limit):
        self.cluster = Cluster(**limit)
        self._rng = Random(0)
        self._calls = {}
        self.submit(node("host", cpu=100_000))
        for team in teams:
            self.add(team)

    def submit(self, command):
        outcome = self.cluster.apply(command)
        assert not outcome.rejection, outcome

    def set_quota(self, name, weight=1, parent=""):
        self.submit(SetQuota(name, parent, (), round(weight * WEIGHT_ONE)))

    def add(self, team):
        if team.weight is not None:
            self.set_quota(team.name, team.weight, team.parent)
        if team.other_cores:
            self.submit(allocate(team.name, cpu=team.other_cores * 1_000))
        clients = [
            self.cluster.client(
                team.priority,
                agent_id=f"{team.name}-7d9f8b6c5-{agent:05}",
                agent_type=team.name,
                workflow_id=f"run-{workflow}",
            )
            for agent in range(team.agents)
            for workflow in range(team.workflows)
        ]
        self._calls.setdefault(team.name, [])
        for worker in range(team.workers):
            self._work(team, clients[worker % len(clients)])

    def held(self, unit, seconds, warm_up_s=3):
        """Return each team's mean slots in use, or its requests or tokens per second."""
        start = self.cluster.now + warm_up_s
        end = start + seconds
        self.cluster.run(warm_up_s + seconds)
        assert check(self.cluster.state) == []

        def amount(began, ended, tokens):
            if unit == "concurrency":
                return max(0, min(ended, end) - max(began, start))
            return (began >= start) * (tokens if unit == "tokens" else 1)

        return {
            name: math.fsum(amount(*call) for call in calls) / seconds
            for name, calls in self._calls.items()
        }

    def _work(self, team, client):
        cluster = self.cluster
        next_at = cluster.now + team.period_s

        def run(call):
            assert passed(call), call.result
            end = cluster.now + team.call_s * self._rng.uniform(0.8, 1.2)
            self._calls[team.name].append((cluster.now, end, team.tokens))
            cluster.at(end, lambda: client.settle(call, team.tokens))
            cluster.at(max(end, next_at), lambda: self._work(team, client))

        client.start(tokens=team.estimate or team.tokens, then=run)


def measure_shares(unit, capacity, teams, seconds=12, **other_settings):
    """Return the fraction of a limit that each team held. A rate's `capacity` is per second."""
    limit = {unit: capacity if unit == "concurrency" else f"{capacity}/s"}
    warm_up_s = 2 + max(
        team.call_s for team in teams
    )  # The first team starts with the whole limit.
    held = Contest(teams, **limit, **other_settings).held(unit, seconds, warm_up_s)
    return {name: amount / capacity for name, amount in held.items()}
