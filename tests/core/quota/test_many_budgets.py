"""A change to many budgets costs work in proportion, and leaves the state of separate changes."""

import pytest

from raftalloc.api.v1.quotas_pb2 import ApplyQuotasRequest
from raftalloc.client.model.quotas import parse_quota_node
from raftalloc.core import work
from raftalloc.server.convert.quotas import parse_apply_quotas
from tests.core.support.budgets import set_quota, spent
from tests.core.support.commands import allocate, node, reserve
from tests.core.support.harness import HOUR, Harness

UNLIMITED = 10**12


def set_quotas(settings):
    nodes = [parse_quota_node(name, each) for name, each in settings.items()]
    return parse_apply_quotas(ApplyQuotasRequest(nodes=nodes))


def set_budgets(teams, amount):
    budgets = {"cpu": f"{amount}h/month", "cost": f"{amount}/month"}
    return set_quotas({f"team{each}": {"budgets": budgets} for each in range(teams)})


def count_work(harness, command):
    runner = work.Runner(UNLIMITED)
    outcome = runner.start(lambda: harness.submit_at(harness.now_ms + 1, command))
    assert not outcome.rejection
    return UNLIMITED - runner.budget


@pytest.mark.parametrize("before", [[], [100]], ids=["new", "changed"])
def test_ten_times_the_budgets_take_ten_times_the_work(before):
    small, large = (
        count_work(
            Harness(*(set_budgets(teams, each) for each in before), replicas=None),
            set_budgets(teams, 200),
        )
        for teams in (50, 500)
    )
    assert large < 11 * small


def book(team):
    return reserve(team, cpu=1, start_ms=HOUR, duration_ms=HOUR)


def test_budgets_of_teams_with_reservations_take_work_in_proportion():
    def count(teams):
        windows = (book(f"team{each}") for each in range(teams))
        harness = Harness(node("n1", cpu=8_000), set_budgets(teams, 100), *windows, replicas=None)
        return count_work(harness, set_budgets(teams, 200))

    assert count(200) < 11 * count(20)


def test_new_teams_do_not_recount_their_parent_for_another_teams_reservation():
    def count(*windows):
        harness = Harness(
            node("n1", cpu=8_000),
            set_quota("org", budgets={"cost": "100/month"}),
            set_quota("lab", parent="org"),
            *[allocate("lab", cpu=1)] * 100,
            *windows,
            replicas=None,
        )
        teams = {f"team{each}": {"parent": "org"} for each in range(50)}
        return count_work(harness, set_quotas(teams))

    assert count(book("lab")) < 1.5 * count()


def test_team_that_moves_late_in_a_batch_spends_only_its_new_parents_budget():
    budgeted = {"budgets": {"cpu": "100h/month"}}
    harness = Harness(
        node("n1", cpu=8_000),
        set_quotas({"old": budgeted, "new": budgeted}),
        set_quota("lab", parent="old"),
        allocate("lab", cpu=2_000),
    )
    harness.advance(HOUR)
    harness.submit(set_quotas({"other": budgeted, "lab": {"parent": "new"}}))
    harness.advance(3 * HOUR)
    assert [spent(harness.state, each) for each in ("old", "new")] == [[2], [6]]
