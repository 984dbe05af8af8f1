"""Check that each grant holds the GPU memory that was requested, from commands and events alone."""

from collections.abc import Sequence
from fractions import Fraction
from itertools import product
from operator import eq, ge, lt, ne

from raftalloc.core.model import events
from raftalloc.core.model.commands import GE, IN, LT, NOT_IN, Allocate, Entry

_COMPARISONS = {IN: eq, NOT_IN: ne, GE: ge, LT: lt}


class CardMemoryCheck:
    """Follows sizes through the queue, requeueing and migration.

    The invariants keep a card's shares within the whole, so sufficient shares cannot overcommit its memory.
    """

    def __init__(self) -> None:
        self._nodes: dict[str, events.NodeRegistered] = {}
        self._queued: dict[int, events.Queued] = {}
        self._requested_mib: dict[int, int] = {}  # By allocation ID, even if it got an alternative.
        self._granted_mib: dict[int, int] = {}

    def observe(self, entry: Entry, records: Sequence[events.EventRecord]) -> None:
        for record in records:
            match event := record.event:
                case events.NodeRegistered():
                    self._nodes[event.node_id] = event
                case events.Queued():
                    self._queued[event.request_id] = event
                    mib = event.terms.gpu_memory_mib
                    assert self._requested_mib.get(event.again_of, mib) == mib, (
                        f"size lost: {event}"
                    )
                case events.Resized():
                    self._granted_mib.pop(event.allocation_id, None)
                case events.Granted() if event.replaces:
                    self._check(event, self._granted_mib.get(event.replaces, 0), is_least=False)
                case events.Granted():
                    request = (
                        self._queued.get(event.request_id) or entry.envelopes[record.cause].command
                    )
                    if isinstance(request, Allocate | events.Queued):
                        self._check_member(event, request)

    def _check_member(self, grant: events.Granted, request: Allocate | events.Queued) -> None:
        terms = request.terms
        self._requested_mib[grant.allocation_id] = terms.gpu_memory_mib
        in_first_role = request.count - sum(role.count for role in terms.roles)
        if grant.alternative or grant.allocation_id - grant.request_id >= in_first_role:
            return
        is_named_draw = request.reservation_id or (
            isinstance(request, Allocate) and request.reservation
        )
        if not terms.unplaced:
            self._check_constraints(grant, request)
            self._check(grant, terms.gpu_memory_mib, is_least=not (request.gang or is_named_draw))

    def _check_constraints(self, grant: events.Granted, request: Allocate | events.Queued) -> None:
        bounds = [each for each in request.constraints if each.key == "gpu.memory_gb"]
        for bound, (device, _) in product(bounds, grant.devices):
            node = self._nodes[grant.node_id]
            sizes = dict(node.attributes).get("gpu.memory_gb", "unknown").split(",")
            if sizes != ["unknown"] and len(sizes) in (1, len(node.devices)):
                size = Fraction(sizes[int(device) % len(sizes)])
                is_met = _COMPARISONS[bound.operator](size, Fraction(bound.values[0]))
                assert is_met, f"a card of {size} GB does not satisfy {bound}: {grant}"

    def _check(self, grant: events.Granted, mib: int, *, is_least: bool) -> None:
        if not mib:
            return
        self._granted_mib[grant.allocation_id] = mib
        ((device, units),) = grant.devices
        sizes = dict(self._nodes[grant.node_id].attributes)["gpu.memory_gb"].split(",")
        mib_per_unit = Fraction(sizes[int(device) % len(sizes)]) * 1024 / 1000
        assert dict(grant.demand)["gpu"] == units, f"another share is charged: {grant}"
        assert units * mib_per_unit >= mib, f"less than {mib} MiB: {grant}"
        assert not is_least or (units - 1) * mib_per_unit < mib, f"more than {mib} MiB: {grant}"
