"""Take one GPU of a node out of service, or return it. See `model.fleet.card_cordons`."""

from dataclasses import replace

from raftalloc.core.decide.allocations import Decision
from raftalloc.core.decide.reservations.guarantees import check_supplier
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import Cordon, Uncordon
from raftalloc.core.model.fleet.card_cordons import CardCordoned, CardUncordoned
from raftalloc.core.model.fleet.node_layers import CLUSTER_ATTRIBUTE
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.resources.card_identity import find_device, identify_cards
from raftalloc.core.state.root import State


def change_card(state: State, command: Cordon | Uncordon) -> Decision:
    """Cordon or return a card, whatever the state of its node. No change is recorded twice.

    The outcome of a return counts the units that were withheld.
    """
    fleet = state.fleet
    node = fleet.find(command.node_id)
    if node is None:
        return Rejection(rejections.UNKNOWN_NODE, "node_id", command.node_id)
    if CLUSTER_ATTRIBUTE in dict(node.attributes):
        return Rejection(rejections.NODE_STATE, "gpu", command.node_id)
    device = find_device(node, command.card)
    if device < 0:
        return Rejection(rejections.UNKNOWN_NODE, "gpu", command.node_id)
    row = fleet.row(command.node_id)
    (card,) = identify_cards(node, (device,))
    is_cordoned = device in fleet.cordoned_devices(row)
    if isinstance(command, Cordon):
        if not is_cordoned:
            yield CardCordoned(command.node_id, *card)
            yield from check_supplier(state, command.node_id)
        return Outcome(DONE)
    withheld = fleet.withheld_units(row, device)
    if is_cordoned or withheld:
        yield CardUncordoned(command.node_id, *card)
    if withheld:
        others = tuple(each for each in fleet.withheld_cards(row) if each.device != device)
        yield replace(fleet.card_watches[row], withheld=others)
    return Outcome(DONE, count=withheld)
