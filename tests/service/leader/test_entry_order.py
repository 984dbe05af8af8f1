"""The order of an entry's calls: long runs, within the order of each caller and of priorities."""

from itertools import combinations, groupby
from random import Random  # noqa: TID251 - seeded
from typing import NamedTuple

import pytest

from raftalloc.core.model import commands
from raftalloc.core.model.commands import HIGH, LOW, MEDIUM, CommandEnvelope, Origin
from raftalloc.core.model.throttling.throttle import Caller, DrawRate
from raftalloc.service.leader.entry_order import group_into_runs


class Call(NamedTuple):
    arrival: int
    kind: str
    agent: str
    session: int = 0
    priority: int = MEDIUM
    stream: str = ""

    @property
    def commands(self):
        request = commands.Allocate(self.agent, "a", "", self.priority, (("cpu", 1),))
        command = {
            "allocate": request,
            "batch": request,
            "release": commands.Release(1, 1, self.agent),
            "renew": commands.Renew(1, 1, self.agent),
            "extend": commands.Renew(1, 1, self.agent, extension_ms=1),
            "wait": commands.RenewWait(1, self.agent),
            "draw": DrawRate(Caller("llm", self.agent, "a", self.priority), "holder", 1),
            "cordon": commands.Cordon("n"),
        }[self.kind]
        return [CommandEnvelope(command, Origin(session=self.session))] * (
            1 + (self.kind == "batch")
        )


def must_precede(first: Call, second: Call) -> bool:
    kinds = {first.kind, second.kind}
    if kinds & {"batch", "extend", "cordon"}:
        return True
    if (first.session and first.session == second.session) or (
        first.stream and first.stream == second.stream
    ):
        return True
    if first.agent == second.agent and not (first.session and second.session):
        return True
    if second.kind not in ("allocate", "draw") or first.kind in ("renew", "wait"):
        return False
    is_tie = first.priority == second.priority and len(kinds) == 1
    return first.kind == "release" or first.priority > second.priority or is_tie


def test_calls_of_separate_agents_form_one_run_per_group():
    kinds = ["allocate", "renew", "draw", "release", "wait"] * 10
    calls = [Call(at, kind, f"a{at}", session=at + 1) for at, kind in enumerate(kinds)]
    groups = [each.kind.replace("release", "allocate") for each in group_into_runs(calls)]
    assert [group for group, _ in groupby(groups)] == ["renew", "wait", "allocate", "draw"]


def test_mixed_priorities_add_only_a_few_runs():
    rng = Random(0)
    calls = [
        Call(at, rng.choice(["allocate", "draw"]), f"a{at}", 0, rng.choice([LOW, MEDIUM, HIGH]))
        for at in range(500)
    ]
    assert len(list(groupby(each.kind for each in group_into_runs(calls)))) <= 6


@pytest.mark.parametrize("seed", range(20))
def test_no_call_overtakes_its_caller_a_release_or_a_higher_priority(seed):
    rng = Random(seed)
    kinds = ["allocate", "release", "renew", "wait", "draw"] * 10 + ["batch", "extend", "cordon"]
    calls = [
        Call(
            at,
            rng.choice(kinds),
            f"a{rng.randrange(10)}",
            rng.choice([0, rng.randrange(1, 20)]),
            rng.choice(commands.PRIORITIES),
            rng.choice(["", "", "", "s", "t"]),
        )
        for at in range(60)
    ]
    ordered = group_into_runs(calls)
    assert sorted(ordered) == calls
    assert ordered != calls
    overtaken = [(b, a) for a, b in combinations(ordered, 2) if b.arrival < a.arrival]
    assert [pair for pair in overtaken if must_precede(*pair)] == []
