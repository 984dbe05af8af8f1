"""The lists of allowed models that the cluster last reported for a caller."""

import math
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftalloc.api.v1.throttle_pb2 import CallPricing


class KnownLists:
    """One quota's view, which the drivers of all its models share.

    An idle driver thus cannot admit a call during an outage under a list that another has seen replaced.

    Attributes:
        lists: The name and patterns of each quota whose list binds the caller, nearest first.
        asked_at: When the token request that returned them was sent.
    """

    def __init__(self) -> None:
        self.lists: tuple[tuple[str, tuple[str, ...]], ...] = ()
        self.asked_at = -math.inf

    def update(self, pricing: CallPricing, asked_at: float) -> None:
        if asked_at >= self.asked_at:
            self.asked_at = asked_at
            self.lists = tuple((each.quota, tuple(each.models)) for each in pricing.model_lists)
