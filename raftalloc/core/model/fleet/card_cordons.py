"""Records that take single GPUs of a node out of service.

A cordoned card keeps its allocations and counts in its node's capacity, but nothing new is placed on
it. The cordon belongs to the physical card: it follows the card to another number, and waits for a
card that a registration leaves out.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class CardCordoned:
    """An operator took one GPU out of service.

    Attributes:
        node_id: The node.
        card: Its number in nvidia-smi.
        uuid: Its UUID, or empty if the node has not reported it.
    """

    node_id: str
    card: str
    uuid: str = ""


@dataclass(frozen=True, slots=True)
class CardUncordoned:
    """An operator returned a cordoned or withheld GPU to service.

    Attributes:
        node_id: The node.
        card: Its number in nvidia-smi.
        uuid: Its UUID, or empty if the node has not reported it.
    """

    node_id: str
    card: str
    uuid: str = ""
