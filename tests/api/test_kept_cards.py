"""The advice on a GPU that is out of service fits the server's sentences about it."""

import pytest

from raftalloc.api.kept_cards import advise_on_kept_cards
from raftalloc.api.v1.types_pb2 import Holders
from raftalloc.core.model.commands import Cordon
from raftalloc.core.query.card_cordons import name_cordoned_cards
from raftalloc.core.query.withheld_cards import name_kept_cards
from tests.core.support.cards import lose, watched


@pytest.mark.parametrize("named_max", [1, 3])
@pytest.mark.parametrize("is_lost", [True, False])
def test_advice_names_a_process_only_if_one_keeps_a_card(is_lost, named_max):
    harness = watched(cards=3, oracle=False)
    harness.submit(Cordon("n", "0"), Cordon("n", "1"))
    if is_lost:
        lose(harness)
    query = harness.state, harness.state.fleet.device_free >= 0, None, named_max
    named = name_kept_cards(*query) + name_cordoned_cards(*query)
    holders = Holders(kept_cards=[each.message for each in named])
    advice = advise_on_kept_cards("resources.gpu", "", holders)
    assert ("that process" in advice, "uncordons" in advice) == (is_lost, not is_lost)
