"""Conversion and validation of placement specs, from Python and the CLI to the core."""

from dataclasses import replace

import pytest

from raftalloc import (
    Affinity,
    Alternative,
    GangLayout,
    Policy,
    ResourceRequest,
    Spread,
    Terms,
    Toleration,
)
from raftalloc.api.v1 import types_pb2
from raftalloc.cli import request_options as typed
from raftalloc.core.model import commands
from raftalloc.core.model.scheduling import placement_spec as core
from raftalloc.errors import InvalidRequest
from raftalloc.server.convert import placement, requests

FULL_SPEC = Terms(
    pool="audits",
    scorers={"fgd": 2, "best_fit": 1},
    tolerations=[Toleration("gpu", ["yes", "no"]), Toleration()],
    labels={"app": "web"},
    spread=[Spread("zone", ("app", "web"), 2, soft=True)],
    affinity=[Affinity("rack", ("app", "db")), Affinity("", ("agent", "b"), anti=True)],
    alternatives=[Alternative({"gpu": 2, "cpu": 0.5}, ["T4", "P100"])],
    gang_min=2,
    gang_layout=GangLayout.STRICT_SPREAD,
    gang_key="zone",
)
CLI_TERMS = [
    "scorer:fgd=2", "scorer:best_fit=1", "tolerate:gpu=yes,no", "tolerate:*", "label:app=web",
    "soft-spread:zone:app=web:2",
    "near:rack:app=db", "away::agent=b", "else:gpu=2,cpu=0.5;T4|P100", "min:2",
    "layout:strict_spread:zone",
]  # fmt: skip


def command_of(terms: Terms, **settings) -> commands.Allocate:
    settings = {"agent_id": "a", "resources": {"cpu": 1}, "count": 3, "gang": True, **settings}
    return requests.parse_allocate(ResourceRequest(terms=terms, **settings).to_message(), 1)


def test_every_field_reaches_the_core():
    assert command_of(FULL_SPEC).terms == core.PlacementSpec(
        pool="audits",
        scorers=(("best_fit", 1), ("fgd", 2)),
        tolerations=(core.Toleration("gpu", ("yes", "no")), core.Toleration()),
        labels=(("app", "web"),),
        spread=(core.Spread("zone", ("app", "web"), 2, soft=True),),
        affinity=(
            core.Affinity("rack", ("app", "db")),
            core.Affinity("", ("agent", "b"), anti=True),
        ),
        alternatives=(core.Alternative((("cpu", 500), ("gpu", 2000)), ("T4", "P100")),),
        gang_min=2,
        gang_layout=core.GANG_STRICT_SPREAD,
        gang_key="zone",
    )


def test_cli_and_python_build_the_same_message():
    assert typed.parse_terms("audits", CLI_TERMS) == FULL_SPEC.to_message()
    assert typed.parse_terms("", []) is None


@pytest.mark.parametrize(
    "term",
    ["", "near", "near:zone", "spread:zone:app=web:x", "soft-min:2", "layout:odd", "min:two"],
)
def test_invalid_cli_term_shows_the_syntax(term):
    with pytest.raises(InvalidRequest, match="term\\[0\\]") as caught:
        typed.parse_terms("", [term])
    assert "label:app=web" in caught.value.remedy


@pytest.mark.parametrize(
    ("terms", "field"),
    [
        (Terms(scorers={"odd": 1}), "terms.scorers"),
        (Terms(scorers={"fgd": 101}), "terms.scorers.fgd"),
        (Terms(labels={"agent": "x"}), "terms.labels.agent"),
        (Terms(labels={"": "x"}), "terms.labels"),
        (Terms(gang_min=4), "terms.gang_min"),
        (Terms(spread=[Spread("zone", ("", "x"))]), "terms.spread[0].label_key"),
        (Terms(spread=[Spread("zone", ("a", "x"), -1)]), "terms.spread[0].max_skew"),
        (
            Terms(affinity=[Affinity("z", ("a", "b")), Affinity("z", ("a", "b"), anti=True)]),
            "terms.affinity[1]",
        ),
        (
            Terms(alternatives=[Alternative({"cpu": 1}, ["T4"])]),
            "terms.alternatives[0].gpu_models",
        ),
        (Terms(alternatives=[Alternative({"cpu": 1})] * 5), "terms.alternatives"),
    ],
)  # fmt: skip
def test_invalid_spec_names_its_field(terms, field):
    with pytest.raises(InvalidRequest) as caught:
        command_of(terms)
    assert caught.value.field == field
    assert caught.value.remedy


def test_gang_options_require_a_gang():
    with pytest.raises(InvalidRequest, match="applies only to gangs"):
        command_of(Terms(gang_min=1), count=1)
    with pytest.raises(InvalidRequest, match="applies only to gangs"):
        command_of(Terms(gang_layout=GangLayout.PACK), gang=False)


def test_unknown_gang_layout_is_rejected():
    message = ResourceRequest(agent_id="a", resources={"cpu": 1}, count=2, gang=True).to_message()
    message.terms.gang_layout = types_pb2.Terms.GangLayout.ValueType(9)
    with pytest.raises(InvalidRequest, match="pack, spread"):
        requests.parse_allocate(message, 1)


def test_weighted_default_policy_applies_unless_the_request_sets_one():
    weighted = placement.parse_default_policy("spread=1,fgd=2")
    plain = ResourceRequest(agent_id="a_1", resources={"cpu": 1})
    assert requests.parse_allocate(plain.to_message(), weighted).terms.scorers == (
        ("fgd", 2),
        ("spread", 1),
    )
    named = replace(plain, policy=Policy.WORST_FIT)
    command = requests.parse_allocate(named.to_message(), weighted)
    assert (command.policy, command.terms) == (commands.WORST_FIT, core.NO_PLACEMENT_SPEC)
    with_scorers = replace(plain, terms=Terms(scorers={"balanced": 1}))
    assert requests.parse_allocate(with_scorers.to_message(), weighted).terms.scorers == (
        ("balanced", 1),
    )
    assert placement.parse_default_policy("first_fit") == commands.FIRST_FIT
