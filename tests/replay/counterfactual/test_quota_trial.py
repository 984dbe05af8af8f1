"""Trying a quota adjustment rule on a recorded log: when it would fire, why, and its effect."""

from typing import TYPE_CHECKING, Any

import pytest

from raftalloc.client.model.adjustments import parse_adjustment
from raftalloc.core.model.commands import ApplyQuotas, SetQuota, Tick
from raftalloc.core.model.quotas.quota_spec import ANY_VERSION, QuotaNode, QuotaSpec
from raftalloc.errors import Rejected
from raftalloc.replay.counterfactual.quota_trial import QuotaTrial
from raftalloc.replay.counterfactual.runner import Overrides, evaluate
from tests.replay.counterfactual.support import START_MS, MemoryLog, fleet, request

if TYPE_CHECKING:
    from tests.conftest import Run


def try_rule(run: Run, recorded: MemoryLog, text: str) -> dict[str, Any]:
    trial = QuotaTrial.from_proto("a", parse_adjustment("busy", text, field="rule"))
    return run(evaluate(recorded, Overrides(trial=trial)))


def team(cpu: int, version: int = ANY_VERSION) -> ApplyQuotas:
    spec = QuotaSpec(allocations_max=99)
    return ApplyQuotas((QuotaNode("a", "root", (("cpu", cpu * 1000),), 1000, spec, version),))


def quota_bound_log() -> MemoryLog:
    """Return a log in which a quota serializes four one-minute requests that would all fit the fleet."""
    recorded = MemoryLog()
    recorded.submit_at(0, *fleet(16), team(4))
    for number in range(4):
        recorded.submit_at(1 + number, request(duration_ms=60_000))
    for minute in range(1, 5):
        recorded.submit_at(60 * minute + 1, Tick())
    return recorded


def test_report_shows_when_the_rule_fires_and_its_effect(run: Run):
    report = try_rule(run, quota_bound_log(), "waits>10s, fleet<70%: limit+100%, for=2m")
    without, with_rule = report["quota"]["lived"], report["quota"]["other"]
    assert (without["fired"], without["granted"], without["waits_s"]["mean"]) == (0, 4, 88.5)
    first, *_ = with_rule["adjusted"]
    assert (first["at_ms"], first["type"]) == (START_MS + 12_000, "QuotaAdjusted")
    assert (first["before"], first["after"]) == ({"cpu": 4000}, {"cpu": 8000})
    assert [reason["measured"] for reason in first["reasons"]] == [10_000, 250]
    # The second starts at 12 s instead of 61, the third at 61 and the fourth at 72.
    assert with_rule["waits_s"]["mean"] == (0 + 10 + 58 + 68) / 4
    # Both runs use 16 core-minutes in 241 seconds.
    assert [round(run["used"]["cpu"], 3) for run in (without, with_rule)] == [3.983, 3.983]
    assert report["other"]["granted"] == 4


def test_rule_that_never_fires_changes_nothing(run: Run):
    report = try_rule(run, quota_bound_log(), "waits>1h: limit+100%")
    assert report["quota"]["other"] == report["quota"]["lived"]
    assert report["other"] == report["lived"]
    assert report["quota"]["other"]["adjusted"] == []


def test_recorded_quota_changes_apply_and_keep_the_rule(run: Run):
    """The recorded changes apply although the rule has shifted the quota's versions."""
    recorded = quota_bound_log()
    version = recorded.state.quotas.versions[recorded.state.quotas.row("a")]
    recorded.submit_at(300, team(5, version))
    recorded.submit_at(300, team(6, version))
    recorded.submit_at(301, request(cpu=5, duration_ms=60_000), request(duration_ms=60_000))
    recorded.submit_at(400, SetQuota("a", "", (("cpu", 8000),)), request(duration_ms=1))
    report = try_rule(run, recorded, "waits>10s: limit+100%, for=1m")
    last = report["quota"]["other"]["adjusted"][-2]
    assert (last["at_ms"], last["before"]) == (START_MS + 311_000, {"cpu": 5000})
    assert "QUOTA_CHANGED" not in str(report["other"]["refused"])


def test_unknown_quota_is_rejected(run: Run):
    recorded = MemoryLog()
    recorded.submit_at(0, *fleet(16))
    recorded.submit_at(1, request("b"))
    with pytest.raises(Rejected, match="quota a does not exist in this log"):
        try_rule(run, recorded, "fleet<100%: weight+10%")
