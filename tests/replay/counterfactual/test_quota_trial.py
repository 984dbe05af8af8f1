"""A rule tried on a log: when it would have fired, why, and what would have come of it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from raftalloc.client.model.adjustments import parse_adjustment
from raftalloc.core.model.commands import ApplyQuotas, SetQuota, Tick
from raftalloc.core.model.quota_spec import ANY_VERSION, QuotaNode, QuotaSpec
from raftalloc.errors import Rejected
from raftalloc.replay.counterfactual.quota_trial import QuotaTrial
from raftalloc.replay.counterfactual.runner import Overrides, evaluate
from tests.replay.counterfactual.test_runner import START_MS, Lived, fleet, request

if TYPE_CHECKING:
    from tests.conftest import Run


def tried(run: Run, lived: Lived, text: str) -> dict[str, Any]:
    trial = QuotaTrial.from_proto("a", parse_adjustment("busy", text, field="rule"))
    return run(evaluate(lived, Overrides(trial=trial)))


def team(cpu: int, version: int = ANY_VERSION) -> ApplyQuotas:
    allowance = QuotaSpec(allocations_max=99)
    return ApplyQuotas((QuotaNode("a", "root", (("cpu", cpu * 1000),), 1000, allowance, version),))


def busy() -> Lived:
    """A team of which one request of four starts at a time, each for a minute, on a fleet with room for four."""
    lived = Lived()
    lived.ask(0, *fleet(16), team(4))
    for number in range(4):
        lived.ask(1 + number, request(duration_ms=60_000))
    for minute in range(1, 5):
        lived.ask(60 * minute + 1, Tick())
    return lived


def test_it_tells_when_it_would_have_fired_and_what_of_it(run: Run):
    report = tried(run, busy(), "waits>10s, fleet<70%: limit+100%, for=2m")
    without, with_it = report["quota"]["lived"], report["quota"]["other"]
    assert (without["fired"], without["granted"], without["waits_s"]["mean"]) == (0, 4, 88.5)
    first, *_ = with_it["adjusted"]
    assert (first["at_ms"], first["type"]) == (START_MS + 12_000, "QuotaAdjusted")
    assert (first["before"], first["after"]) == ({"cpu": 4000}, {"cpu": 8000})
    assert [reason["measured"] for reason in first["reasons"]] == [10_000, 250]
    # The second starts at 12 s instead of 61, the third at 61 and the fourth at 72.
    assert with_it["waits_s"]["mean"] == (0 + 10 + 58 + 68) / 4
    # Four times four cores for a minute either way, of four minutes and a second.
    assert [round(run["used"]["cpu"], 3) for run in (without, with_it)] == [3.983, 3.983]
    assert report["other"]["granted"] == 4


def test_a_rule_that_would_never_have_fired_changes_no_figure(run: Run):
    report = tried(run, busy(), "waits>1h: limit+100%")
    assert report["quota"]["other"] == report["quota"]["lived"]
    assert report["other"] == report["lived"]
    assert report["quota"]["other"]["adjusted"] == []


def test_what_the_log_did_to_the_quota_is_done_all_the_same_and_the_rule_stays(run: Run):
    """Whatever versions its changes were made for: here they are others."""
    lived = busy()
    version = lived.state.quotas.versions[lived.state.quotas.row("a")]
    lived.ask(300, team(5, version))
    lived.ask(300, team(6, version))
    lived.ask(301, request(cpu=5, duration_ms=60_000), request(duration_ms=60_000))
    lived.ask(400, SetQuota("a", "", (("cpu", 8000),)), request(duration_ms=1))
    report = tried(run, lived, "waits>10s: limit+100%, for=1m")
    last = report["quota"]["other"]["adjusted"][-2]
    assert (last["at_ms"], last["before"]) == (START_MS + 311_000, {"cpu": 5000})
    assert "QUOTA_CHANGED" not in str(report["other"]["refused"])


def test_a_quota_that_there_never_was_is_refused(run: Run):
    lived = Lived()
    lived.ask(0, *fleet(16))
    lived.ask(1, request("b"))
    with pytest.raises(Rejected, match="quota a does not exist in this log"):
        tried(run, lived, "fleet<100%: weight+10%")
