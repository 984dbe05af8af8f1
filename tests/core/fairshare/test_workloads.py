"""Small forms of the workloads of `bench quality shares`."""

from fractions import Fraction

import pytest

from tests.marks import campaign
from tools.bench.scheduling import shares
from tools.bench.scheduling.shares import Claim

with_and_without_durations = pytest.mark.parametrize("is_timed", [False, True])


@with_and_without_durations
def test_backlogged_owner_gets_its_nominal(is_timed):
    assert shares.nominal_owner_cores(1, is_timed=is_timed) == pytest.approx(14, abs=1)


@with_and_without_durations
@pytest.mark.parametrize("workload", [shares.database_holder_percent, shares.pool_holder_percent])
def test_uncontested_holdings_leave_an_equal_share_of_the_cores(workload, is_timed):
    assert workload(1, is_timed=is_timed) == pytest.approx(50, abs=5)


@with_and_without_durations
def test_new_agent_starts_before_the_backlog_of_its_type(is_timed):
    assert shares.starts_before_new_agent(is_timed=is_timed) == 0


@pytest.mark.parametrize("seed", range(campaign(short=3, long=60)))
def test_random_teams_and_agents_get_their_max_min_fair_shares(seed):
    assert shares.max_min_error(seed, hours=1, is_timed=bool(seed % 2)) <= 5


def test_reference_allocation_honours_nominals_demands_and_weights():
    claims = {"a": Claim(99, nominal=6), "b": Claim(99, weight=3), "c": Claim(1, nominal=4)}
    assert shares.max_min(Fraction(15), claims) == {"a": 8, "b": 6, "c": 1}
