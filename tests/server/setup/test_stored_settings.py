"""Export and apply keep what a cluster stores, by the random tester's check."""

import pytest

from raftalloc.core.model.cluster.access import Bind, RevokeCertificate, Unbind
from raftalloc.core.model.commands import HIGH, SetQueue
from raftalloc.core.state.queue.pending import FAIR_TREE_ORDERS
from raftalloc.server.setup import rate_limits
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


def test_former_principal_does_not_regain_the_default_role():
    check_round_trip(Harness(Bind("former", "agent", "", "", HIGH), Unbind("former")).state)


@pytest.mark.parametrize("serial", ["ab12", "1234", "1e5"])
def test_certificate_stays_revoked(serial):
    check_round_trip(Harness(RevokeCertificate(serial, "stolen")).state)
