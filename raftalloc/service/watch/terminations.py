"""Remember the latest terminations, so that a holder's notice need not wait for the event store."""

from collections import OrderedDict
from typing import TYPE_CHECKING, Final

from raftalloc.core.encoding.results import filter_by_type
from raftalloc.core.model.events import Terminated

if TYPE_CHECKING:
    from raftalloc.service.fsm.engine import AppliedEntry, Engine

KEPT_MAX: Final = 10_000


class RecentTerminations:
    """The `Terminated` events that this replica applied last. Use it under the gate."""

    def __init__(self, engine: Engine) -> None:
        self._by_id: OrderedDict[int, Terminated] = OrderedDict()
        engine.observe("notices", self._on_applied, Terminated)

    def find(self, allocation_id: int) -> Terminated | None:
        return self._by_id.get(allocation_id)

    def _on_applied(self, applied: AppliedEntry) -> None:
        for event in filter_by_type(applied.events, Terminated):
            assert isinstance(event, Terminated)
            self._by_id[event.allocation_id] = event
            if len(self._by_id) > KEPT_MAX:
                self._by_id.popitem(last=False)
