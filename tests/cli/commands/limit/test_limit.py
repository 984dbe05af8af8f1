"""`raftalloc limit`, and the display of throttling events."""

import json

import pytest

from raftalloc.api.v1 import events_pb2
from raftalloc.api.v1 import throttle_pb2 as pb
from raftalloc.cli.output import Exit
from raftalloc.core.model.throttling import throttle_events as events
from raftalloc.core.model.throttling.throttle import LimitSpec, Rate
from raftalloc.server.convert.events import detail_json
from tests.cli.fake_edits import serve_edits

RATE = pb.BucketRate(dimension="requests", amount=600, period_ms=60_000, burst=50)


def status(available=43, waiters=0, **provider):
    return pb.RateLimitStatus(
        limit=pb.RateLimit(name="openai", rates=[RATE]),
        buckets=[pb.BucketStatus(rate=RATE, available=available, held=7, effective_amount=600)],
        provider=pb.ProviderStatus(**{"breaker": "closed", "rate_percent": 100, **provider}),
        waiters=waiters,
    )


def test_set_sends_rates_and_policies(fake_cluster, raftalloc):
    serve_edits(fake_cluster)
    fake_cluster.respond("GetLimit", pb.GetLimitResponse())
    fake_cluster.respond("SetLimit", pb.SetLimitResponse(status=status()))
    command = "limit set openai requests=9000/day requests=600/min --burst requests=50"
    result = raftalloc(
        *command.split(),
        "--breaker",
        "open_for=5s",
        "--breaker",
        "probes=3",
        "--adaptive",
        "off",
        "--json",
    )
    assert json.loads(result.stdout)["status"]["buckets"][0]["available"] == 43
    assert fake_cluster.only_request("SetLimit").limit == pb.RateLimit(
        name="openai",
        rates=[RATE, pb.BucketRate(dimension="requests", amount=9000, period_ms=86_400_000)],
        breaker=pb.BreakerPolicy(open_ms=5000, probes=3),
        adaptive=pb.AdaptivePolicy(disabled=True),
    )


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("600/min", "requests=600/min"),
        ("calls=1/s", "unknown dimension"),
        ("requests=0/s", "out of range"),
        ("requests=1/s --burst tokens=5", "tokens has no rate"),
        ("requests=1/s --burst requests=many", "not an integer"),
        ("requests=1/s --burst requests=1 --burst requests=2", "twice"),
        ("requests=1/s --breaker colour=1", "use one of failure_percent"),
    ],
)
def test_invalid_limits_are_not_sent(fake_cluster, raftalloc, words, message):
    serve_edits(fake_cluster)
    fake_cluster.respond("GetLimit", pb.GetLimitResponse())
    result = raftalloc("limit", "set", "openai", *words.split())
    assert result.exit_code == 2
    assert message in result.stderr
    assert not fake_cluster.requests("SetLimit")


@pytest.mark.parametrize(
    ("state", "listed", "shown"),
    [
        ({}, "43/50", "breaker: closed"),
        ({"available": 0}, "empty", "used up; clients hold 7"),
        ({"waiters": 12}, "12", "waiting in line"),
        ({"rate_percent": 50}, "slowed to 50%", "adaptive rate: 50%"),
        ({"breaker": "open", "open_until_ms": 1}, "breaker open", "probes start at 1970"),
        ({"paused_until_ms": 1}, "paused", "pause until 1970"),
        ({"billing_error": "[red]\x1b\n"}, "billing error", r"'[red]\x1b\n'"),
    ],
)
def test_list_and_show_report_the_state(fake_cluster, raftalloc, state, listed, shown):
    fake_cluster.respond("ListLimits", pb.ListLimitsResponse(limits=[status(**state)]))
    fake_cluster.respond("GetLimit", pb.GetLimitResponse(status=status(**state)))
    assert listed in raftalloc("limit", "list").stdout
    assert shown in raftalloc("limit", "show", "openai").stdout


def test_list_and_show_report_that_new_agents_are_rejected(fake_cluster, raftalloc):
    shown = status()
    shown.rejects_new_agents = True
    fake_cluster.respond("ListLimits", pb.ListLimitsResponse(limits=[shown]))
    fake_cluster.respond("GetLimit", pb.GetLimitResponse(status=shown))
    assert "no new agents" in raftalloc("limit", "list").stdout
    assert "THROTTLE_FULL" in raftalloc("limit", "show", "openai").stdout


def test_list_and_show_report_a_slowed_model(fake_cluster, raftalloc):
    shown = status()
    shown.stopped.add(model="large", status={"breaker": "closed", "rate_percent": 50})
    shown.stopped_count = 1
    fake_cluster.respond("ListLimits", pb.ListLimitsResponse(limits=[shown]))
    fake_cluster.respond("GetLimit", pb.GetLimitResponse(status=shown))
    assert "1 stopped or slowed" in raftalloc("limit", "list").stdout
    assert "slowed: model large: at 50%" in raftalloc("limit", "show", "openai").stdout


def test_explain_reports_the_reason_and_delay(fake_cluster, raftalloc):
    throttled = pb.Throttled(message="too few tokens", retry_after_ms=2500)
    fake_cluster.respond("ExplainThrottle", pb.ExplainThrottleResponse(throttled=throttled))
    result = raftalloc("limit", "explain", "openai", "tokens=1200", "--agent", "a_1")
    assert "too few tokens (retry in 2.5s)" in result.stdout
    request = fake_cluster.only_request("ExplainThrottle")
    assert (request.caller.agent_id, request.cost.tokens) == ("a_1", 1200)


def test_delete_and_resume_name_their_target(fake_cluster, raftalloc):
    fake_cluster.respond("DeleteLimit", pb.DeleteLimitResponse())
    fake_cluster.respond("ListLimits", pb.ListLimitsResponse(limits=[status()]))
    fake_cluster.respond("ResumeProvider", pb.ResumeProviderResponse())
    fake_cluster.respond("ExplainThrottle", pb.ExplainThrottleResponse())
    assert raftalloc("limit", "delete", "openai", "--quota", "team").exit_code == 0
    assert raftalloc("limit", "resume", "openai").exit_code == 0
    assert fake_cluster.only_request("DeleteLimit").quota == "team"
    assert fake_cluster.only_request("ResumeProvider").name == "openai"


@pytest.mark.parametrize(
    ("event", "text", "hidden"),
    [
        (
            events.RateLimitSet("p", "quota:q", LimitSpec((Rate("tokens", 9, 1000, 5),))),
            "p (quota q) tokens=9/s burst 5",
            False,
        ),
        (events.RateLimitDeleted("p", "agent:a"), "p (agent a)", False),
        (events.BreakerChanged("p", "half_open", "TIMEOUT"), "p half-open: ready to probe", False),
        (
            events.RateAdapted("p", 50, "RATE_LIMITED"),
            "50% of its rate: the provider returned 429",
            False,
        ),
        (events.ProviderPaused("p", 1, "local"), "p until 1970", False),
        (events.ProviderBlocked("p", "no\ncredit", "local"), r"billing error 'no\ncredit'", False),
        (
            events.RateDrawn("p", "h", "local", 1, 1, granted=(("requests", 3),)),
            "h, granted requests=3",
            True,
        ),
        (events.HoldExpired("p", "h", (("tokens", 4),)), "h, charged tokens=4", True),
        (events.CallsReported("p", 3, 1), "3 succeeded, 1 failed", True),
        (events.RateLimitSwept("p", ""), "p removed", True),
    ],
)
def test_events_are_described_and_bookkeeping_is_hidden(
    fake_cluster, raftalloc, event, text, hidden
):
    message = events_pb2.Event(type=type(event).__name__, detail_json=detail_json(event))
    fake_cluster.respond("Read", events_pb2.ReadResponse(events=[message]))
    assert text in raftalloc("events", "read", "--all").stdout
    assert (raftalloc("events", "read").stdout == "") == hidden


def test_set_sends_concurrency_and_shows_slots_and_stopped_callers(fake_cluster, raftalloc):
    limit = pb.RateLimit(name="vllm", quota="red", concurrency=4, own_account=True)
    stop = pb.CircuitStatus(quota="red", model="large", status={"breaker": "half_open"})
    shown = pb.RateLimitStatus(
        limit=limit, provider=status().provider, in_flight=3, stopped=[stop], stopped_count=2
    )
    serve_edits(fake_cluster)
    fake_cluster.respond("GetLimit", pb.GetLimitResponse())
    fake_cluster.respond("SetLimit", pb.SetLimitResponse(status=shown))
    fake_cluster.respond("ListLimits", pb.ListLimitsResponse(limits=[status()]))
    text = raftalloc(
        "limit", "set", "vllm", "concurrency=4", "--quota", "red", "--own-account"
    ).stdout
    assert fake_cluster.only_request("SetLimit").limit == limit
    for part in ("3 of 4 calls in flight", "quota red, model large", "1 more"):
        assert part in text


def test_nested_limit_is_marked_until_the_setting_is_removed(cli):
    cli("limit set crm requests=1/day --each-agent --nested")
    assert "nested" in cli("limit set crm requests=2/day --each-agent").stdout
    assert "(nested)" in cli("limit list").stdout
    assert "nested" not in cli("limit set crm requests=2/day --each-agent --no-nested").stdout
    cli("limit delete crm --each-agent")


def test_limit_for_each_agent_is_set_listed_explained_and_deleted(cli, replica):
    cli("quota set customer")
    key = "--quota customer --each-agent"
    assert "crm for each agent of customer" in cli(f"limit set crm requests=1/day {key}").stdout
    with replica.rate_limiter("crm", agent_id="acme", agent_type="customer").acquire():
        pass
    assert cli("limit list").stdout.count("crm") == 1
    assert "least left" in cli(f"limit show crm {key}").stdout
    assert "(agent acme," in cli("limit explain crm --quota customer --agent acme").stdout
    assert "admitted now" in cli("limit explain crm --quota customer --agent bolt").stdout
    cli(f"limit delete crm {key}")
    assert "no rate limits" in cli("limit list").stdout


def test_explain_advises_its_own_flag_to_a_caller_without_a_quota(cli):
    cli("limit set crm requests=5/s")
    cli("quota set default --refuse-unknown")
    assert "set --quota to" in cli("limit explain crm", Exit.FAILURE).stderr
