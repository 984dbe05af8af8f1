"""The capacity that an agent is shown."""

from raftalloc.api.v1.fleet_pb2 import Node
from raftalloc.integrations.mcp.tools import _capacity


def test_cordoned_and_withheld_cards_are_not_free():
    cards = {}, {"cordoned": True}, {"withheld": 1_000}, {"used": 250, "withheld": 500}
    node = Node(
        state=Node.STATE_READY,
        capacity={"gpu": 4_000},
        used={"gpu": 250},
        out_of_service={"gpu": 2_500},
        devices=[{"model": "T4", **each} for each in cards],
    )
    shown = _capacity(node)
    assert [each["free"] for each in shown["cards"]] == [1, 0, 0, 0.25]
    assert shown["gpu"]["free"] == 1.25
