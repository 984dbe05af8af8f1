"""A plan, its kind, and the table of who may pass each kind and when it ends.

`Promised` and `CapacityAwaited` store no kind. Only this module derives it from their fields, and other
code reads the attributes of `PlannedStart.kind`. A plan keeps its kind for life, so the kind says nothing
of the owner's rank, which changes as the owner waits.

`Promised` lists the placements in flat tuples, member after member. For two members that each need
CPU, a whole GPU and the provider `db`:

                member 0          member 1
    nodes       "n1",             "n2"
    suppliers   "n1", "n1", "db", "n2", "n2", "db"    one per kind in `demand`
    devices     ("0", 1000),      ("3", 1000)         (GPU number, units)

The members' slices have equal lengths, except in a gang with `roles`, whose members' demands differ.

Kinds:
    `BACKFILL`: A blocked request, from a start that known end times allow.
    `QUOTA_START`: The same, if it waits only for a quota that may not be free by then. It keeps no capacity.
    `HOLD`: A blocked request that waits for allocations without an end time.
    `QUOTA_HOLD`: The same, if it waits only for a quota. It keeps no capacity.
    `CLAIM`: A preemptor, as its victims leave.
    `WAIT_HOLD`: A migration or reservation that found no room. It keeps no quota.
    `WAIT_CLAIM`: A migration that has victims.
"""

from dataclasses import dataclass
from enum import Enum, Flag, auto, unique
from itertools import islice

from raftalloc.core.model.events import Promised
from raftalloc.core.model.fleet.node_assignments import UNPLACED
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU
from raftalloc.core.model.rules import Rules
from raftalloc.core.model.scheduling.placement_spec import member_demands
from raftalloc.core.model.scheduling.waits import CapacityAwaited


class Owner(Flag):
    """The work for which a plan keeps resources."""

    REQUEST = auto()
    """A pending request."""
    WAIT = auto()
    """A migration or reservation that waits for capacity."""
    PREEMPTOR = auto()
    """Either of those, once it has victims. Its plan counts on their capacity."""


class Passer(Flag):
    """The work that may use a plan's resources."""

    NONE = 0
    RANK = auto()
    """Work that ranks ahead of the owner, or has a claim."""
    EARLY = auto()
    """Work that ends by the plan's start."""
    SHORT = auto()
    """A request with a short duration, which delays the owner only a little."""
    EVICTOR = auto()
    """A request that could preempt the owner or reclaim from it."""
    SEARCH = auto()
    """Any request that searches for victims, unless the owner is overdue or backfill is off."""
    BOOKING = auto()
    """A new reservation, unless the owner is overdue or has a higher priority."""


class Ending(Flag):
    """The reasons for which a plan ends early.

    Every plan also ends when its owner starts or leaves, or when a supplier can no longer serve it.
    """

    MISSED = auto()
    """Its start time passes."""
    EXPIRY = auto()
    """It waits for allocations without an end time, so it outlasts its start, until it expires."""
    NO_ROOM = auto()
    """A supplier is throttled, or will lack the capacity at the start."""
    SURPLUS = auto()
    """There are too many plans, and its owner has fallen furthest behind."""
    REVIEW = auto()
    """A later search replaces it."""
    FREE_QUOTA = auto()
    """The quota that it waits for is free, so a search for capacity replaces it."""
    NO_VICTIMS = auto()
    """Its victims have all ended or been spared."""


@unique
class PlanKind(Enum):
    """The table of plan kinds. `docs/internals/scheduling-cycle.md` shows it in words."""

    BACKFILL = (
        Owner.REQUEST,
        Passer.RANK | Passer.EARLY | Passer.BOOKING,
        Ending.MISSED | Ending.NO_ROOM | Ending.SURPLUS | Ending.REVIEW,
    )
    QUOTA_START = (
        Owner.REQUEST,
        Passer.RANK | Passer.EARLY | Passer.BOOKING,
        Ending.MISSED | Ending.SURPLUS | Ending.REVIEW | Ending.FREE_QUOTA,
    )
    HOLD = (
        Owner.REQUEST,
        Passer.RANK | Passer.EARLY | Passer.BOOKING | Passer.SHORT | Passer.EVICTOR | Passer.SEARCH,
        Ending.EXPIRY | Ending.SURPLUS | Ending.REVIEW,
    )
    QUOTA_HOLD = (
        Owner.REQUEST,
        Passer.RANK | Passer.EARLY | Passer.BOOKING | Passer.SHORT | Passer.EVICTOR | Passer.SEARCH,
        Ending.EXPIRY | Ending.SURPLUS | Ending.REVIEW | Ending.FREE_QUOTA,
    )
    CLAIM = (
        Owner.REQUEST | Owner.PREEMPTOR,
        Passer.NONE,
        Ending.MISSED | Ending.NO_ROOM,
    )
    WAIT_HOLD = (
        Owner.WAIT,
        Passer.RANK | Passer.EARLY,
        Ending.REVIEW,
    )
    WAIT_CLAIM = (
        Owner.WAIT | Owner.PREEMPTOR,
        Passer.NONE,
        Ending.NO_VICTIMS,
    )

    def __init__(self, owner: Owner, passers: Passer, endings: Ending) -> None:
        # Placement reads these for every plan on every candidate node, and a test of a `Flag` is slow.
        self.is_wait = Owner.WAIT in owner
        self.is_claim = Owner.PREEMPTOR in owner
        self.yields_to_rank = Passer.RANK in passers
        self.yields_before_start = Passer.EARLY in passers
        self.yields_to_short_work = Passer.SHORT in passers
        self.yields_to_evictors = Passer.EVICTOR in passers
        self.yields_to_searches = Passer.SEARCH in passers
        self.yields_to_bookings = Passer.BOOKING in passers
        self.ends_if_missed = Ending.MISSED in endings
        self.expires = Ending.EXPIRY in endings
        self.ends_without_room = Ending.NO_ROOM in endings
        self.ends_if_surplus = Ending.SURPLUS in endings
        self.ends_at_review = Ending.REVIEW in endings
        self.ends_with_free_quota = Ending.FREE_QUOTA in endings
        self.ends_without_victims = Ending.NO_VICTIMS in endings


def kind_of(event: Promised) -> PlanKind:
    """Return the kind of a pending request's plan."""
    if event.held:
        return PlanKind.CLAIM
    if not event.expires_ms:
        return PlanKind.BACKFILL if event.nodes else PlanKind.QUOTA_START
    return PlanKind.HOLD if event.nodes else PlanKind.QUOTA_HOLD


def kind_of_wait(wait: CapacityAwaited) -> PlanKind:
    """Return the kind of the plan that a wait has, or will have once it has suppliers."""
    return PlanKind.WAIT_CLAIM if wait.claim_id else PlanKind.WAIT_HOLD


@dataclass(frozen=True, slots=True)
class PlannedStart:
    """A plan with its totals: `amounts[supplier ID][resource kind]` and `devices[node ID][device]`.

    A view for one request may leave out `omitted_kinds`, of which it keeps neither capacity nor quota.
    """

    kind: PlanKind
    event: Promised
    amounts: dict[str, dict[str, int]]
    devices: dict[str, dict[int, int]]
    omitted_kinds: tuple[str, ...] = ()

    @property
    def last_start_ms(self) -> int:
        """The end of the time in which the owner is expected to start: the expiry, or else the start."""
        return max(self.event.start_ms, self.event.expires_ms)

    @property
    def missed_ms(self) -> int:
        """The time from which the plan counts as missed: a hold's expiry, or just after the start."""
        return self.event.expires_ms or self.event.start_ms + 1

    @property
    def keeps_capacity(self) -> bool:
        """Whether it has suppliers. A plan for quota has none, and neither has an unplaced request's plan."""
        return bool(self.amounts)

    def awaits_only_quota(self, rules: Rules) -> bool:
        """Return whether free quota outdates the plan. Older rules take any without capacity for such."""
        return self.kind.ends_with_free_quota if rules.unplaced_plans else not self.amounts

    def is_active(self, at_ms: int) -> bool:
        """Return whether the planned run covers `at_ms`. An `end_ms` of 0 means no end."""
        return self.event.start_ms <= at_ms and not 0 < self.event.end_ms <= at_ms


def build_planned_start(event: Promised) -> PlannedStart:
    """Build the plan of a pending request."""
    return _build(kind_of(event), event)


def build_wait_plan(wait: CapacityAwaited) -> PlannedStart:
    """Build the plan of a wait that has suppliers, so that placement can treat all plans alike."""
    kind = kind_of_wait(wait)
    # A wait has no pending request, so `request_id` is the claim's ID, or 0 for a wait hold.
    event = Promised(
        request_id=wait.claim_id,
        start_ms=wait.start_ms,
        end_ms=wait.end_ms,
        held=kind.is_claim,
        members=len(wait.nodes),
        demand=wait.demand,
        nodes=wait.nodes,
        suppliers=wait.suppliers,
        devices=wait.devices,
    )
    return _build(kind, event)


def _build(kind: PlanKind, event: Promised) -> PlannedStart:
    """Total a plan's resources by supplier and device, over all members."""
    amounts: dict[str, dict[str, int]] = {}
    devices: dict[str, dict[int, int]] = {}
    nodes = iter(event.nodes)
    suppliers = iter(event.suppliers)
    planned_devices = iter(event.devices)
    # Each group of members with one demand takes its slices from the iterators in turn.
    for demand, count in member_demands(event.demand, event.members, event.roles):
        # Without roles there is only one group, which has all of the devices.
        devices_per_member = len(event.devices) // max(1, count)
        if event.roles:  # The slices differ in length: one entry for each whole or partial GPU.
            gpu = dict(demand).get(GPU, 0)
            devices_per_member = (gpu + DEVICE_UNITS - 1) // DEVICE_UNITS
        placed_count = count if event.suppliers else 0  # A quota hold has no suppliers.
        for node_id in islice(nodes, placed_count):
            for resource, amount in demand:
                on_supplier = amounts.setdefault(next(suppliers), {})
                on_supplier[resource] = on_supplier.get(resource, 0) + amount
            for device, units in islice(planned_devices, devices_per_member):
                on_node = devices.setdefault(node_id, {})
                on_node[int(device)] = on_node.get(int(device), 0) + units
    for node_id in event.standby_nodes:
        amounts[node_id] = dict(amounts[event.nodes[0]])
    amounts.pop(UNPLACED, None)  # The placeholder for "no node yet" has no capacity to keep.
    return PlannedStart(kind, event, amounts, devices)
