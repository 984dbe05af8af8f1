"""Priority and guarantees where features meet, written as `raftalloc what-if` steps.

A docstring names the report against another scheduler that a scenario follows. Times are seconds.
"""

import pytest

from raftalloc.core.model.events import (
    Ended,
    Granted,
    Preempting,
    Queued,
    ReservationAtRisk,
    ReservationEnded,
    ReservationMoved,
    ReservationOpened,
    Terminated,
)
from tests.scenarios.steps import START_MS, Operator

pytestmark = pytest.mark.slow

MINUTE, HOUR, DAY = 60, 3600, 86_400
AFTER_GRACE = 5 * MINUTE + 30
TWO_NODES = "register n1 cpu=8\nregister n2 cpu=8"


# Starvation


def test_large_request_starts_behind_holders_without_durations():
    """volcano-sh/volcano#748."""
    cluster = Operator("""
        register n1 cpu=4
        submit cpu=2 --agent small_1 --priority low --lease 1h
        advance 30m
        submit cpu=2 --agent small_1 --priority low --lease 1h
        submit cpu=4 --agent big_1 --priority critical --wait 12h
        submit cpu=2 --agent small_1 --priority low --lease 1h --count 30 --wait 2d
        advance 13h
    """)
    assert cluster.times(Granted, agent_id="big_1") == [90 * MINUTE]


def test_large_request_starts_behind_its_quota():
    """kubernetes-sigs/kueue#8309."""
    cluster = Operator("""
        register n1 cpu=64
        quota team cpu=4
        submit cpu=2 --agent team_1 --priority low --duration 1h
        advance 30m
        submit cpu=2 --agent team_1 --priority low --duration 1h
        submit cpu=4 --agent team_2 --priority critical --duration 1h --wait 12h
        submit cpu=2 --agent team_1 --priority low --duration 1h --count 30 --wait 2d
        advance 13h
    """)
    assert cluster.times(Granted, agent_id="team_2") == [90 * MINUTE]


@pytest.mark.parametrize("limit", ["--lease", "--duration"])
@pytest.mark.parametrize(
    "requests",
    [["cpu=4 --count 3"], ["cpu=4"] * 3, ["cpu=2 --count 2 --gang --term layout:strict_pack"] * 3],
    ids=["array", "separate", "gangs"],
)
def test_identical_overdue_requests_wait_for_one_generation_of_holders(requests, limit):
    small = f"submit cpu=2 --agent small_1 --priority low {limit} 1h"
    cluster = Operator(f"""
        queue --ageing 10m
        register n1 cpu=4
        register n2 cpu=4
        register n3 cpu=4
        {small} --count 3 --policy spread
        advance 30m
        {small} --count 3
    """)
    for request in requests:
        cluster.run(f"submit {request} --agent big_1 --priority critical --wait 12h")
    cluster.run(f"{small} --count 30 --wait 2d\nadvance 2h")
    assert set(cluster.times(Granted, agent_id="big_1")) == {90 * MINUTE}
    assert cluster.state.pending_count() == 1


def test_array_stops_holding_a_node_whose_holder_never_ends():
    cluster = Operator("""
        register n1 cpu=4
        register n2 cpu=4
        submit cpu=1 --agent service_1
        submit cpu=4 --count 100 --agent big_1 --priority critical --lease 1h --wait 9d
    """)
    small = "advance 61m\nsubmit cpu=1 --agent small_1 --duration 6m"
    rejections = [cluster.run(small).rejection for _ in range(8)]
    assert rejections[0]
    assert not any(rejections[5:])


def test_overdue_request_gains_when_a_holder_ends_long_before_its_duration():
    cluster = Operator("""
        register n1 cpu=4
        submit cpu=2 --agent long_1 --duration 30d
        submit cpu=4 --agent big_1 --priority critical --wait 12h
        advance 90m
        submit cpu=2 --agent small_1 --priority low --duration 1h --count 30 --wait 2d
        advance 30m
        release 1
        advance 2h
    """)
    assert cluster.times(Granted, agent_id="big_1") == [150 * MINUTE]


def test_overdue_request_holds_a_node_that_its_holders_keep_throttled():
    cluster = Operator("""
        queue --cpu-threshold 80 --ageing 1m
        register n1 cpu=4
        register other memory=64
        submit cpu=2 --count 2 --agent small_1
        submit cpu=4 --agent big_1 --priority high --wait 12h
        submit cpu=2 --agent small_1 --priority low --count 30 --wait 2d
        advance 2m
    """)
    for holder in (1, 2):
        cluster.run(f"""
            measure n1 cpu=95
            submit memory=1 --agent unrelated_1
            release {holder}
            measure n1 cpu=10
        """)
    assert cluster.times(Granted, agent_id="big_1") == [2 * MINUTE]


# Preemption and reclaim


def test_priority_preempts_for_quota():
    """volcano-sh/volcano#1772, kubernetes/kubernetes#104335."""
    cluster = Operator("""
        queue --preemption lower_priority
        register n1 cpu=64
        quota team cpu=4
        submit cpu=1 --count 4 --agent team_1 --priority low
        advance 5m
        submit cpu=1 --agent team_2 --priority critical --wait 10m
        advance 11m
    """)
    assert cluster.values(Ended, "reason") == ["PREEMPTED"]
    assert cluster.times(Granted, agent_id="team_2") == [AFTER_GRACE]


def test_priority_preempts_for_a_provider():
    cluster = Operator("""
        queue --preemption lower_priority
        register n1 cpu=4
        register llm api_quota=1000 --provider
        submit cpu=4 api_quota=1000 --agent low_1 --priority low
        advance 5m
        submit cpu=1 api_quota=100 --agent urgent_1 --priority critical --wait 10m
        advance 11m
    """)
    assert cluster.values(Ended, "reason") == ["PREEMPTED"]
    assert cluster.times(Granted, agent_id="urgent_1") == [AFTER_GRACE]


def test_owner_reclaims_a_gpu_although_it_also_needs_a_core():
    """kubernetes-sigs/kueue#4028."""
    cluster = Operator("""
        queue --reclaim own
        register n1 cpu=64 --gpu A100:2
        quota owner --nominal gpu=2
        submit gpu=1 cpu=1 --count 2 --agent guest_1
        advance 5m
        submit gpu=1 cpu=1 --agent owner_1 --wait 10m
        advance 11m
    """)
    assert cluster.values(Ended, "reason") == ["PREEMPTED"]
    assert cluster.times(Granted, agent_id="owner_1") == [AFTER_GRACE]


def test_reclaim_serves_a_whole_array_in_one_grace_period():
    """apache/yunikorn-core#759."""
    cluster = Operator("""
        queue --reclaim own
        register n1 cpu=100
        quota owner --nominal cpu=40
        submit cpu=1 --count 100 --agent guest_1
        advance 5m
        submit cpu=1 --count 40 --agent owner_1 --wait 1h
        advance 2m
    """)
    assert cluster.times(Preempting) == [5 * MINUTE] * 40
    assert cluster.times(Granted, agent_id="owner_1") == [AFTER_GRACE] * 40


def test_distant_reservation_does_not_prevent_preemption_on_its_node():
    cluster = Operator("""
        queue --preemption lower_priority
        register n1 cpu=8
        submit cpu=8 --agent low_1 --priority low --duration 5h
        reserve audit cpu=1 --start +30d --duration 1m
        advance 5m
        submit cpu=4 --agent urgent_1 --priority critical --duration 1m --wait 10m
        advance 1m
    """)
    assert cluster.times(Granted, agent_id="urgent_1") == [AFTER_GRACE]


MIGRATING = """
    queue --preemption lower_priority --reclaim own
    register n1 cpu=8
    register llm api_quota=10 --provider
    quota team cpu=8 --grace 1m
    submit cpu=6 api_quota=10 --agent team_1 --priority low --wait 1h --on-preempt requeue
    register n2 cpu=8
    drain n1
    advance 5m
"""


@pytest.mark.parametrize(
    "request_for", ["cpu=4 --agent other_1", "api_quota=10 --agent other_1", "cpu=8 --agent team_2"]
)
def test_endless_migration_does_not_protect_an_allocation(request_for):
    cluster = Operator(MIGRATING)
    request = cluster.run(f"submit {request_for} --priority critical --wait 10m").subject
    cluster.run("advance 1m")
    assert cluster.values(Ended, "reason") == ["PREEMPTED"] * 2
    assert cluster.times(Granted, request_id=request) == [AFTER_GRACE]
    assert len(cluster.times(Queued, agent_id="team_1")) == 1


def test_endless_migration_does_not_evade_a_lowered_quota():
    cluster = Operator(MIGRATING + "quota team cpu=2\nadvance 2m")
    assert cluster.values(Ended, "reason") == ["PREEMPTED"] * 2


# Drains and lost nodes


def test_drain_moves_work_of_a_team_at_its_quota():
    """harvester/harvester#3124."""
    cluster = Operator(f"""
        {TWO_NODES}
        quota team cpu=4
        submit cpu=4 --agent team_1
        drain n1 --deadline +30m
        advance 1h
    """)
    assert cluster.values(Granted, "node_id") == ["n1", "n2"]
    assert cluster.values(Ended, "reason") == ["MIGRATED"]


def test_drain_uses_capacity_that_appears_shortly_before_its_deadline():
    cluster = Operator(f"""
        {TWO_NODES}
        submit cpu=8 --agent team_1
        submit cpu=8 --agent other_1 --duration 29m
        drain n1 --deadline +30m
        advance 1h
    """)
    assert cluster.values(Ended, "reason") == ["DURATION_ENDED", "MIGRATED"]


@pytest.mark.parametrize(
    ("gang", "nodes", "reasons"),
    [
        ("cpu=4 --term layout:strict_spread", ["n1", "n2", "small"], ["MIGRATED"]),
        ("cpu=8 --term layout:strict_spread:rack", ["n1", "n2"], ["DRAINED"] * 2),
        ("cpu=4 --term layout:strict_pack", ["n1", "n1", "n2", "n2"], ["MIGRATED"] * 2),
    ],
)
def test_drain_keeps_a_strict_gang_layout(gang, nodes, reasons):
    cluster = Operator(f"""
        register n1 cpu=8 -a rack=a
        register n2 cpu=8 -a rack=b
        submit {gang} --count 2 --gang --agent team_1
        register small cpu=4 -a rack=c
        register n3 cpu=9 -a rack=b
        drain n1 --deadline +30m
        advance 1h
    """)
    assert cluster.values(Granted, "node_id") == nodes
    assert cluster.values(Ended, "reason") == reasons


LOST = f"""
    {TWO_NODES}
    quota team cpu=4
    submit cpu=4 --agent team_1
    lose n1
    submit cpu=4 --agent team_1 --wait 7d
"""


def test_work_on_a_lost_node_is_named_and_kept_by_default():
    """kubernetes/kubernetes#48696."""
    cluster = Operator(LOST)
    assert "lost node n1" in cluster.explain(2)
    cluster.run("advance 8d")
    assert not cluster.times(Ended)


def test_work_on_a_lost_node_ends_after_the_timeout():
    cluster = Operator("queue --lost-timeout 10m" + LOST + "advance 8d")
    assert cluster.times(Ended, reason="NODE_LOST") == [10 * MINUTE]
    assert cluster.times(Granted, node_id="n2") == [10 * MINUTE]


def test_operator_ends_work_on_a_lost_node():
    cluster = Operator(LOST + "terminate 1 --reason 'n1 burned down'")
    assert cluster.values(Terminated, "reason") == ["n1 burned down"]
    assert cluster.values(Granted, "node_id") == ["n1", "n2"]


# Reservations


def test_reservation_leaves_a_lost_node_at_once():
    """openpbs/openpbs#1305."""
    cluster = Operator(f"""
        {TWO_NODES}
        reserve audit cpu=8 --start +1d --duration 1h
        lose n1
        advance 1h
        submit cpu=1 --agent low_1 --priority low --duration 2d
        advance 1d
    """)
    assert cluster.times(ReservationMoved, node_id="n2") == [0]
    assert cluster.values(ReservationEnded, "reason") == ["COMPLETED"]


def test_reservation_that_cannot_move_is_at_risk_and_retried():
    cluster = Operator("""
        register n1 cpu=8
        reserve audit cpu=8 --start +1d --duration 1h
        lose n1
        advance 1h
        register n2 cpu=8
        advance 1d
    """)
    assert cluster.times(ReservationAtRisk) == [0]
    assert cluster.times(ReservationMoved, node_id="n2") == [HOUR]
    assert cluster.values(ReservationEnded, "reason") == ["COMPLETED"]


def test_drained_node_serves_no_draw():
    cluster = Operator(f"""
        {TWO_NODES}
        reserve audit cpu=8 --start +1h --duration 1h
        drain n1 --deadline +10m
        advance 61m
        submit cpu=8 --reservation 1 --workflow audit --agent audit_1
    """)
    assert cluster.values(Granted, "node_id") == ["n2"]


def test_request_without_a_duration_runs_until_a_distant_reservation():
    """skypilot-org/skypilot#9370."""
    cluster = Operator("""
        register n1 cpu=8
        reserve audit cpu=8 --start +30d --duration 1h
        submit cpu=1 --agent a_1 --lease 30s
    """)
    assert cluster.values(Granted, "ends_ms") == [START_MS + 30 * DAY * 1000]


def test_reservation_preempts_in_time_for_its_window():
    """koordinator-sh/koordinator#1856."""
    cluster = Operator("""
        queue --preemption lower_priority
        register n1 cpu=8
        submit cpu=1 --agent low_1 --priority low
        reserve audit cpu=8 --start +7d --duration 1h --priority critical
        advance 8d
    """)
    assert cluster.times(Ended, reason="PREEMPTED") == cluster.times(ReservationOpened) == [7 * DAY]


# Explanations

RESERVED = "a reservation needs"
CAUSES = {
    "reserved provider": (
        "reserve w api_quota=10 --start +1h --duration 1h",
        "cpu=1 api_quota=1",
        RESERVED,
    ),
    "reserved quota": ("reserve w cpu=4 --start +1h --duration 1h --type team", "cpu=1", RESERVED),
    "open reservation": ("reserve w cpu=8 --start +1m --duration 1h", "cpu=1", RESERVED),
    "draw": (
        "reserve w cpu=8 --start +1m --duration 1h\nadvance 2m\n"
        "submit cpu=8 --reservation 1 --workflow w --agent w_1 --priority low",
        "cpu=1",
        "allocation 2 is drawn from a reservation",
    ),
    "reservation behind a victim": (
        "submit cpu=8 --priority low --duration 30m\nreserve w cpu=8 --start +1h --duration 1h",
        "cpu=1",
        "only for a shorter run",
    ),
    "claimed quota": (
        "submit cpu=2 --agent team_2 --priority low\nadvance 5m\n"
        "submit cpu=4 --agent team_3 --priority critical --wait 1h",
        "cpu=1",
        "quota is held for pending request 2",
    ),
    "provider used on a lost node": (
        "submit cpu=1 api_quota=10\nlose n1",
        "api_quota=1",
        "lost node n1",
    ),
    "gang short of its second kind": (
        "submit memory=5",
        "cpu=1 memory=2 --count 4 --gang",
        "8 GB of memory requested, 4 available",
    ),
}


@pytest.mark.parametrize("cause", CAUSES)
def test_explain_names_the_cause(cause):
    steps, request, words = CAUSES[cause]
    cluster = Operator(f"""
        queue --preemption lower_priority --grace 10m
        register n1 cpu=8 memory=10
        register llm api_quota=10 --provider
        quota team cpu=4
        {steps}
        advance 5m
    """)
    outcome = cluster.run(f"submit {request} --agent team_1 --duration 2h --wait 1h")
    assert words in cluster.explain(outcome.subject)


@pytest.mark.parametrize("fleet", ["register n1 cpu=4", "register n1 cpu=64\nquota team cpu=4"])
@pytest.mark.parametrize(
    "earlier", ["advance 1s", "submit cpu=1 --agent team_1 -p low --duration 3h"]
)
def test_later_reservation_does_not_delay_an_overdue_request(fleet, earlier):
    cluster = Operator(f"""
        {fleet}
        submit cpu=2 --agent team_1 --priority low --duration 3h
        submit cpu=4 --agent team_2 --priority critical --wait 12h --duration 2h
        advance 2h
        {earlier}
        reserve early cpu=1 --start +90m --duration 1h --priority low --type team
        reserve late cpu=1 --start +8h --duration 1h --priority low --type team
        advance 12h
    """)
    assert cluster.times(Granted, agent_id="team_2") == [3 * HOUR]
    assert len(cluster.times(ReservationOpened)) == 1
