"""The output of `raftalloc explain` for pending, past and hypothetical requests."""

import pytest

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.cli.output import Exit

Response = allocator_pb2.ExplainResponse


def test_cause_is_shown_once_with_the_smallest_change(fake_cluster, raftalloc):
    blocker = allocator_pb2.Blocker(
        code="NO_CAPACITY", kind="cpu", message="the fleet: 3 requested"
    )
    response = Response(
        verdict=Response.VERDICT_MUST_WAIT,
        index=9,
        blockers=[blocker],
        sets=[allocator_pb2.BlockingSet(blockers=[blocker])],
        changes=[allocator_pb2.Change(what="FREE", message="release 1 cpu on n1")],
    )
    fake_cluster.respond("Explain", response)
    result = raftalloc("explain", "7", "--index", "9")
    assert result.exit_code == Exit.FAILURE
    assert (
        fake_cluster.only_request("Explain").request_id,
        fake_cluster.only_request("Explain").at_index,
    ) == (7, 9)
    assert result.stdout.count("the fleet: 3 requested") == 1
    assert "smallest change that would let it start: release 1 cpu on n1" in result.stdout


def test_rivals_are_a_caveat_after_the_change(fake_cluster, raftalloc):
    messages = {"FREE": "release 1 core", "AHEAD": "one is ahead", "OVERTAKING": "one is later"}
    changes = [allocator_pb2.Change(what=what, message=text) for what, text in messages.items()]
    fake_cluster.respond("Explain", Response(verdict=Response.VERDICT_MUST_WAIT, changes=changes))
    assert raftalloc("explain", "7").stdout.splitlines()[-2:] == [
        "smallest change that would let it start: release 1 core",
        "caveat: one is ahead; one is later",
    ]


def test_unsatisfiable_request_shows_its_cause(fake_cluster, raftalloc):
    cause = types_pb2.Rejection(message="quota lim allows each agent 2 of cpu")
    fake_cluster.respond("Explain", Response(verdict=Response.VERDICT_NEVER_FITS, never=cause))
    assert (
        "the request can never fit: quota lim allows each agent 2 of cpu"
        in raftalloc("explain", "7").stdout
    )


def test_alternative_number_is_shown(fake_cluster, raftalloc):
    blocker = allocator_pb2.Blocker(code="NO_CAPACITY", message="3 requested", alternative=2)
    response = Response(
        verdict=Response.VERDICT_MUST_WAIT,
        sets=[allocator_pb2.BlockingSet(blockers=[blocker])],
        changes=[allocator_pb2.Change(what="FREE", message="release 1", alternative=2)],
    )
    fake_cluster.respond("Explain", response)
    printed = raftalloc("explain", "7").stdout
    assert "blocker set 1, as alternative 2: 3 requested" in printed
    assert "let it start, as alternative 2: release 1" in printed
    fits = Response(verdict=Response.VERDICT_FITS_NOW, chosen_node_id="n1", alternative=1)
    fake_cluster.respond("Explain", fits)
    assert "it would be placed on n1, as alternative 1" in raftalloc("explain", "7").stdout


def test_past_decision_shows_its_candidates(fake_cluster, raftalloc):
    decision = allocator_pb2.Decision(
        event="Granted",
        index=41,
        at_ms=1_700_000_000_000,
        subject=7,
        agent_id="a_1",
        node_id="n1",
        runner_up_node_id="n2",
        resources={"cpu": 4_000},
        waited_ms=90_000,
        policy="spread",
        chosen=allocator_pb2.Candidate(node_id="n1", cost=4711, load={"cpu": 250}),
        runner_up=allocator_pb2.Candidate(
            node_id="n2", cost=5000, load={"cpu": 800}, measured={"cpu": 700}
        ),
    )
    fake_cluster.respond("Explain", Response(verdict=Response.VERDICT_FITS_NOW, decision=decision))
    result = raftalloc("explain", "--event", "41/2")
    assert result.exit_code == Exit.OK, result.output
    request = fake_cluster.only_request("Explain")
    assert (request.event_index, request.event_sequence) == (41, 2)
    assert "Granted 7: cpu=4 for a_1 on n1 after 1m 30s" in result.stdout
    assert "runner-up to n1: n2" in result.stdout
    for words in ("4711", "cpu=25 %", "cpu=80 %", "cpu=70 %"):
        assert words in result.stdout


@pytest.mark.parametrize(
    ("code", "words"),
    [
        ("QUOTA_EXCEEDED", "because quota team exceeded its limits"),
        ("BUDGET_EXCEEDED", "because quota team exhausted a budget"),
    ],
)
def test_quota_preemption_shows_its_reason(code, words, fake_cluster, raftalloc):
    decision = allocator_pb2.Decision(
        event="Preempting", subject=7, agent_id="a_1", node_id="n1", quota="team"
    )
    blocker = allocator_pb2.Blocker(code=code, subject="team")
    response = Response(verdict=Response.VERDICT_MUST_WAIT, decision=decision, blockers=[blocker])
    fake_cluster.respond("Explain", response)
    assert f"Preempting 7 on n1, {words}" in raftalloc("explain", "7").stdout.replace("\n", " ")


@pytest.mark.parametrize("code", ["DRAINED", "RESERVATION_ENDED"])
def test_early_end_shows_its_cause_and_no_blockers(fake_cluster, raftalloc, code):
    decision = allocator_pb2.Decision(event="Preempting")
    blocker = allocator_pb2.Blocker(code=code, message="it must leave")
    response = Response(verdict=Response.VERDICT_MUST_WAIT, decision=decision, blockers=[blocker])
    fake_cluster.respond("Explain", response)
    printed = raftalloc("explain", "7").stdout
    assert "because it must leave" in printed
    assert "cause:" not in printed


def test_burst_is_shown(fake_cluster, raftalloc):
    burst = allocator_pb2.Burst(quota="team", until_ms=1_700_000_000_000)
    fake_cluster.respond("Explain", Response(verdict=Response.VERDICT_FITS_NOW, bursts=[burst]))
    printed = raftalloc("explain", "cpu=1").stdout
    assert "it bursts above the limits of quota team, until 2023-11-14" in printed


def test_quota_adjustment_rules_are_shown(fake_cluster, raftalloc):
    rules = [
        allocator_pb2.QuotaRule(quota="team", name="busy", steps=steps, due_ms=1_700_000_000_000)
        for steps in (0, 1)
    ]
    fake_cluster.respond("Explain", Response(verdict=Response.VERDICT_MUST_WAIT, rules=rules))
    printed = raftalloc("explain", "7").stdout
    assert "rule busy of quota team fires at 2023-11-14" in printed
    assert "rule busy of quota team is active, and fires at 2023-11-14" in printed


@pytest.mark.parametrize(
    ("latest_ms", "end"), [(1_700_000_600_000, "to 22:23:20Z"), (0, "or later")]
)
def test_likely_range_replaces_an_unknown_start(latest_ms, end, fake_cluster, raftalloc):
    likely = {
        "earliest_ms": 1_700_000_000_000,
        "median_ms": 1_700_000_060_000,
        "latest_ms": latest_ms,
    }
    estimate = types_pb2.StartEstimate(unknown="NOTHING_ENDS", likely=likely)
    fake_cluster.respond("Explain", Response(verdict=Response.VERDICT_MUST_WAIT, estimate=estimate))
    printed = raftalloc("explain", "7").stdout
    assert f"likely start: 2023-11-14 22:13:20Z {end}" in printed
    assert "unknown" not in printed


def test_estimate_shows_its_assumptions(fake_cluster, raftalloc):
    known = types_pb2.StartEstimate(start_ms=1_700_000_000_000, index=8, assumptions=["a", "b"])
    fake_cluster.respond("Explain", Response(verdict=Response.VERDICT_MUST_WAIT, estimate=known))
    printed = raftalloc("explain", "7").stdout
    assert "estimated start: 2023-11-14" in printed
    assert "as of index 8, assuming a; b" in printed
    unknown = types_pb2.StartEstimate(unknown="NOTHING_ENDS", message="nothing ends")
    fake_cluster.respond("Explain", Response(verdict=Response.VERDICT_MUST_WAIT, estimate=unknown))
    assert "start time unknown: nothing ends" in raftalloc("explain", "7").stdout


@pytest.mark.parametrize(
    ("start_ms", "error_ms", "words"),
    [
        (1_700_000_000_000, 90_000, "it started 1m 30s later than estimated"),
        (1_700_000_000_000, -90_000, "it started 1m 30s earlier than estimated"),
        (1_700_000_000_000, 0, "it started as estimated"),
        (0, 0, "start time was unknown when queued: nothing ends"),
    ],
)
def test_grant_is_shown_beside_its_estimate(start_ms, error_ms, words, fake_cluster, raftalloc):
    estimate = types_pb2.StartEstimate(start_ms=start_ms, message="nothing ends")
    decision = allocator_pb2.Decision(
        event="Granted", estimate=estimate, estimate_error_ms=error_ms, waited_ms=1
    )
    fake_cluster.respond("Explain", Response(verdict=Response.VERDICT_FITS_NOW, decision=decision))
    assert words in raftalloc("explain", "7").stdout


@pytest.mark.parametrize("words", [("--event", "x"), ("--event", "0"), ("7", "--event", "4"), ()])
def test_missing_or_ambiguous_subject_is_a_usage_error(words, fake_cluster, raftalloc):
    assert raftalloc("explain", *words).exit_code == Exit.USAGE
    assert fake_cluster.requests("Explain") == []


def test_possible_deadlock_comes_before_the_smallest_change(fake_cluster, raftalloc):
    response = Response(
        verdict=Response.VERDICT_MUST_WAIT,
        possible_deadlock="possible deadlock: request both parts at once",
        changes=[{"message": "raise the limit"}],
    )
    fake_cluster.respond("Explain", response)
    assert "both parts at once\nsmallest change" in raftalloc("explain", "7").stdout


def test_unlikely_deadlock_appears_only_in_json(fake_cluster, raftalloc):
    response = Response(
        verdict=Response.VERDICT_MUST_WAIT,
        possible_deadlock="possible deadlock",
        deadlock_unlikely=True,
    )
    fake_cluster.respond("Explain", response)
    assert "deadlock" not in raftalloc("explain", "7").stdout
    assert "possible deadlock" in raftalloc("explain", "7", "--json").stdout


def test_each_blocker_is_one_sentence(fake_cluster, raftalloc):
    blockers = [
        {"code": "QUOTA_EXCEEDED", "subject": "team", "rule": "limit", "message": "team: no cpu"},
        {"code": "PREEMPTION", "message": "preempting would not make room"},
    ]
    fake_cluster.respond("Explain", Response(verdict=Response.VERDICT_MUST_WAIT, blockers=blockers))
    assert raftalloc("explain", "7").stdout.splitlines()[1:] == [
        "cause: quota team: no cpu (QUOTA_EXCEEDED)",
        "cause: preempting would not make room (PREEMPTION)",
    ]


def test_nodes_are_counted_only_for_a_request_that_needs_one(cli):
    cli("node register box cpu=4")
    cli("node register db --provider db_connections=4")
    assert "1 of 1 nodes are feasible" in cli("explain cpu=1").stdout
    assert "node" not in cli("explain db_connections=1").stdout


def test_blockers_with_the_same_message_are_one_cause(fake_cluster, raftalloc):
    message = "the fleet: 1 GPU requested, 0 available"
    blockers = [{"code": code, "message": message} for code in ("NO_CAPACITY", "NO_DEVICE")]
    fake_cluster.respond("Explain", Response(verdict=Response.VERDICT_MUST_WAIT, blockers=blockers))
    printed = raftalloc("explain", "7").stdout.splitlines()
    assert printed[1:] == [f"cause: {message} (NO_CAPACITY, NO_DEVICE)"]
