"""Export and apply keep what a cluster stores, by the random tester's check."""

import pytest

from raftalloc.core.model.cluster.access import Bind, Unbind
from raftalloc.core.model.commands import HIGH, SetQueue
from raftalloc.core.state.queue.pending import FAIR_TREE_ORDERS
from raftalloc.server.setup import access, rate_limits
from raftalloc.server.setup.handler import without_empty
from tests.core.support.harness import Harness
from tests.core.throttle.harness import ThrottleHarness, rate
from tools.statemachine.round_trip import check_round_trip


def test_nested_limit_is_kept_and_its_loss_is_detected(monkeypatch):
    state = ThrottleHarness(rate(5), scope="each_agent:default", nested=True).state
    check_round_trip(state)
    monkeypatch.setattr(
        rate_limits, "without_empty", lambda **given: without_empty(**given | {"nested": False})
    )
    with pytest.raises(AssertionError, match="nested=True"):
        check_round_trip(state)


@pytest.mark.parametrize("order", FAIR_TREE_ORDERS)
def test_fair_tree_without_a_half_life_is_kept(order):
    check_round_trip(Harness(SetQueue(order=order, half_life_ms=0)).state)


def test_export_warns_of_a_principal_that_would_regain_the_default_role(monkeypatch):
    state = Harness(Bind("former", "agent", "", "", HIGH), Unbind("former")).state
    check_round_trip(state)
    monkeypatch.setattr(access, "describe_lost_denials", lambda _: ())
    with pytest.raises(AssertionError, match="former"):
        check_round_trip(state)
