"""A call's model must be on the list of every quota on its path."""

from dataclasses import replace

import pytest

from raftalloc.core.model import rejections
from raftalloc.core.model.commands import HIGH
from raftalloc.core.model.rules import RULES_13
from raftalloc.core.model.throttling import throttle
from tests.core.support.commands import allocate, provider, quota, quota_with
from tests.core.support.harness import Harness
from tools.support.released_rules import required_rules

LIMIT = throttle.LimitSpec((throttle.Rate(throttle.REQUESTS, 1_000, 1_000, 1_000),))
CALL = (("requests", 1),)
REFUSED = rejections.MODEL_NOT_ALLOWED


def caller(model, agent_type="acme", allocation_id=0):
    return throttle.Caller("llm", "acme_1", agent_type, HIGH, allocation_id, model)


def call(harness, *arguments, **options):
    permit = throttle.AcquirePermit(caller(*arguments, **options), f"p{harness.state.index}", CALL)
    rejection = harness.submit(permit).rejection
    return rejection.code if rejection else ""


def limited(*setup, limit=LIMIT):
    return Harness(throttle.SetRateLimit("llm", "", limit), *setup)


@pytest.mark.parametrize(
    ("model", "code"),
    [
        ("gpt-5", ""),
        ("gpt-5-mini", ""),
        ("o3", ""),
        ("", ""),
        ("o3-pro", REFUSED),
        ("GPT-5", REFUSED),
        ("openai/gpt-5", REFUSED),
    ],
)
def test_pattern_matches_the_whole_name_with_its_case(model, code):
    harness = limited(quota_with("acme", models=("gpt-5*", "o3"), soft=True))
    assert call(harness, model) == code
    assert not call(harness, model, "other")


def test_every_quota_on_the_path_must_allow_the_model():
    child = quota_with("acme", models=("b", "c"))
    child = replace(child, nodes=(replace(child.nodes[0], parent="org"),))
    harness = limited(quota_with("org", models=("a", "b")), child, quota("bolt", "org"))
    assert [call(harness, model) for model in "abc"] == [REFUSED, "", REFUSED]
    assert [call(harness, model, "bolt") for model in "abc"] == ["", "", REFUSED]


def test_list_of_default_binds_types_without_a_quota():
    assert call(limited(quota_with("default", models=("a",))), "b", "unknown") == REFUSED


def test_held_rate_does_not_avoid_the_list():
    harness = Harness(
        provider("p", **{"api_quota.llm": 600_000}), quota_with("acme", models=("a",))
    )
    request = replace(allocate("acme_1", **{"api_quota.llm": 600_000}), agent_type="acme")
    assert not harness.submit(request).rejection
    held = harness.state.next_id - 1
    for allocation_id in (0, held):
        assert not call(harness, "a", allocation_id=allocation_id)
        assert call(harness, "b", allocation_id=allocation_id) == REFUSED


def test_refused_model_can_report_but_gets_no_fallback_rate():
    limit = replace(LIMIT, fallback_percent=10, fallback_clients=2)
    harness = limited(quota_with("acme", models=("a",)), limit=limit)
    for model in "ab":
        assert not harness.submit(
            throttle.DrawRate(caller(model), model, 1, fallback=True)
        ).rejection
    holders = harness.state.throttle.provider("llm").holders
    assert [bool(holders[model].fallback_until_ms) for model in "ab"] == [True, False]


def test_only_a_list_needs_the_new_rules():
    assert required_rules(quota_with("acme", soft=True)) < RULES_13
    assert required_rules(quota_with("acme", models=("a",))) == RULES_13
