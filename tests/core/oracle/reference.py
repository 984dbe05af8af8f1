"""A naive model of the cluster, built from events alone.

It follows docs/concepts and shares no logic with the core. It caches nothing: free capacity, quota
usage and placements are recomputed for each query. It makes no scheduling decisions.
"""

import copy
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from itertools import cycle
from operator import eq

from raftalloc.core.model import commands, events
from raftalloc.core.model.commands import Constraint
from raftalloc.core.model.events import (
    READY,
    BudgetDelegated,
    DelegationEnded,
    Event,
    Granted,
    NodeMeasured,
    Queued,
    ReservationMade,
)
from raftalloc.core.model.events.preemption import FOR_CLOSED_WINDOW
from raftalloc.core.model.fleet.card_cordons import CardCordoned, CardUncordoned
from raftalloc.core.model.fleet.cards import CardsWatched
from raftalloc.core.model.fleet.drains import DrainTried
from raftalloc.core.model.scheduling.placement_spec import (
    NO_PLACEMENT_SPEC,
    PlacementSpec,
    TypicalDemand,
)
from raftalloc.core.model.scheduling.waits import CapacityAwaited, CapacityWaitEnded
from tests.core.oracle import fair_share, ranking_resources
from tests.core.oracle.cards import Cards
from tests.core.oracle.constraints import holds
from tests.core.oracle.node_load import NodeLoad, Report
from tests.core.oracle.policies import best_provider, costs, options
from tests.core.oracle.queue_order import Pending, QueueOrder
from tests.core.oracle.quotas import Limits
from tests.core.oracle.usage_history import UsageHistory

Demand = tuple[tuple[str, int], ...]
PROVIDER_BASES = ("db_connections", "query_capacity", "api_quota")
BASE = ("cpu", "memory", "disk", "network", "gpu", "cache", *PROVIDER_BASES)
DEVICE = 1000
NO_END = 0


@dataclass
class Row:
    """A node or provider. `serial` is its position in registration order."""

    event: events.NodeRegistered
    serial: int
    state: int = READY
    deadline_ms: int = 0
    silent: bool = False
    """Whether it was lost while cordoned or draining."""
    cordoned: frozenset[int] = frozenset()
    """Its cordoned GPUs. The model's nodes have no UUIDs, so a card is its device number."""

    @property
    def is_serving(self) -> bool:
        return self.state in (READY, events.CORDONED) and not self.silent

    @property
    def capacity(self) -> dict[str, int]:
        return dict(self.event.capacity)


@dataclass
class Live:
    """A live allocation with its current deadlines."""

    grant: Granted
    expires_ms: int
    ends_ms: int
    since_ms: int = 0
    preempt_ms: int = 0
    preemptor: int = 0
    replacement: int = 0
    migrate_ms: int = 0
    payer: str = ""

    @property
    def deadline_ms(self) -> int:
        times = self.expires_ms, self.known_end_ms, self.migrate_ms
        return min((t for t in times if t), default=0)

    @property
    def has_imposed_end(self) -> bool:
        return self.grant.end_imposed and self.ends_ms > 0 and self.preemptor != FOR_CLOSED_WINDOW

    @property
    def known_end_ms(self) -> int:
        return min((t for t in (self.ends_ms, self.preempt_ms) if t), default=0)


@dataclass
class Reservation:
    made: ReservationMade
    open: bool = False

    def supplier(self, kind: str) -> str:
        """Return the supplier of a kind, or '' while it is at risk."""
        return next(row for row, each, _ in parts(self.made) if each == kind)


@dataclass
class Request:
    """One member of a request, or a reservation to be booked."""

    demand: Demand
    models: tuple[str, ...]
    constraints: tuple[Constraint, ...]
    policy: int
    agent_type: str
    terms: PlacementSpec = NO_PLACEMENT_SPEC
    agent_id: str = ""
    resizes: bool = False
    request_id: int = 0

    @classmethod
    def of(cls, source: Queued | commands.Allocate | commands.Reserve | ReservationMade) -> Request:
        policy = getattr(source, "policy", commands.BEST_FIT)
        terms = getattr(source, "terms", NO_PLACEMENT_SPEC)
        item_id = getattr(source, "request_id", 0)
        whose = source.agent_type, terms, source.agent_id, False, item_id
        return cls(source.demand, source.gpu_models, source.constraints, policy, *whose)

    def scores_fragmentation(self) -> bool:
        names = [name for name, _ in self.terms.scorers] or [commands.POLICY_NAMES[self.policy]]
        return "fgd" in names or "least_waste" in names

    def spreads(self) -> bool:
        weights = self.terms.scorers or [(commands.POLICY_NAMES[self.policy], 1)]
        return sum(w if name in ("spread", "worst_fit") else -w for name, w in weights) > 0

    def on_node(self) -> Demand:
        return tuple((k, a) for k, a in self.demand if not is_cluster_wide(k))

    def on_providers(self) -> Demand:
        return tuple((k, a) for k, a in self.demand if is_cluster_wide(k))

    def matches(self, row: Row) -> bool:
        """Return whether a row passes the constraints. Providers must only if no node is needed."""
        if row.event.provider and self.on_node():
            return True
        attributes = dict(row.event.attributes)
        return all(holds(attributes.get(c.key), c) for c in self.constraints)


Place = tuple[str, tuple[str, ...], Demand]
"""The node ID or '', the supplier of each demanded kind, and (device, units) pairs."""


def is_cluster_wide(kind: str) -> bool:
    return kind.split(".")[0] in PROVIDER_BASES


@dataclass
class World(Limits, QueueOrder, NodeLoad, Cards):
    """The modelled state. In queries, a time of None means now."""

    now_ms: int = 0
    rows: dict[str, Row] = field(default_factory=dict)
    live: dict[int, Live] = field(default_factory=dict)
    waiting: dict[int, Pending] = field(default_factory=dict)
    reservations: dict[int, Reservation] = field(default_factory=dict)
    quotas: dict[str, events.QuotaSet] = field(default_factory=dict)
    weights: dict[str, int] = field(default_factory=dict)
    workload: tuple[TypicalDemand, ...] = ()
    reports: dict[str, Report] = field(default_factory=dict)
    watches: dict[str, CardsWatched] = field(default_factory=dict)
    drains: dict[str, DrainTried] = field(default_factory=dict)
    kinds: list[str] = field(default_factory=list)
    ended: dict[int, str] = field(default_factory=dict)
    sessions: dict[int, str] = field(default_factory=dict)
    queue: events.QueueSet = field(default_factory=events.QueueSet)
    plans: dict[int, events.Promised] = field(default_factory=dict)
    searches: list[tuple[int, int]] = field(default_factory=list)
    waits: dict[int, CapacityAwaited] = field(default_factory=dict)
    team_services: list[tuple[list[tuple[str, bool]], Granted]] = field(default_factory=list)
    served: dict[tuple[str, str], int] = field(default_factory=dict)
    waited: set[str] = field(default_factory=set)
    """The nodes whose allocations have waited for capacity."""
    respected: tuple[events.Promised, ...] = ()
    victims_gone: bool = False
    token: int = 0
    registrations: int = 0

    def __post_init__(self) -> None:
        self.quotas = {
            "root": events.QuotaSet("root", "", ()),
            "default": events.QuotaSet("default", "root", ()),
        }
        self.past = UsageHistory(self)

    def known_kinds(self) -> list[str]:
        return [*BASE, *self.kinds]

    def is_cluster_wide(self, kind: str) -> bool:
        return is_cluster_wide(kind)

    def holds(self, priority: int = 0, *, but: int = 0) -> list[events.Promised]:
        """Return, as plans, the claims of waits and their holds of at least this priority."""
        return [
            events.Promised(
                owner, max(wait.start_ms, self.now_ms), wait.end_ms, bool(wait.claim_id), len(wait.nodes),
                wait.demand, wait.nodes, wait.suppliers, wait.devices,
            )
            for owner, wait in self.waits.items()
            if owner != but and wait.suppliers and (wait.claim_id or wait.priority >= priority)
        ]  # fmt: skip

    def variant(self, **changes) -> World:
        """Return a shallow copy for a hypothetical query."""
        world = copy.copy(self)
        vars(world).update(changes)
        return world

    def charges(
        self, at_ms: int | None, on: str = ""
    ) -> Iterator[tuple[str, str, str | None, int]]:
        """Yield all usage as (row, kind, quota, amount).

        The row is '' if only a quota is charged, and the quota None if only capacity is used.
        `on` skips the allocations that do not use that row.
        """
        for row_id in self.watches:
            yield from ((row_id, "gpu", None, card.units) for card in self.withheld(row_id))
        for live in self.live.values():
            if (not on or on in live.grant.suppliers) and self.holds_at(live, at_ms):
                yield from self._allocation_charges(live, at_ms)
        for reservation in self.reservations.values():
            made = reservation.made
            for row, kind, amount in parts(made):
                if reservation.open and at_ms is None:
                    yield "", kind, made.agent_type, self.undrawn(reservation)[kind]
                    yield row, kind, None, amount - self._drawn_on(reservation, row, kind)
                elif at_ms is not None and made.start_ms <= at_ms < made.end_ms:
                    yield row, kind, made.agent_type, amount

    def _allocation_charges(self, live: Live, at_ms: int | None):
        # In the future, a reservation covers its draws, except those that a move left behind.
        covering = None if at_ms is None else self.reservations.get(live.grant.reservation_id)
        quota = None if covering or self.original_of(live) else self.charged_to(live.grant)
        for row, kind, amount in self.supplied(live):
            if not (covering and covering.supplier(kind) == row):
                yield row, kind, quota, amount

    def supplied(self, live: Live) -> list[tuple[str, str, int]]:
        """Return the parts that use capacity. Both halves of a migration share a provider."""
        original = self.original_of(live)
        shared = [p for p in parts(original.grant) if is_cluster_wide(p[1])] if original else ()
        return [part for part in parts(live.grant) if part not in shared]

    def is_substitute(self, live: Live, event: events.Renewed) -> bool:
        """Return whether the event brings a victim's end forward to the deadline of a reservation."""
        is_earlier = not live.ends_ms or event.ends_ms < live.ends_ms
        is_victim = live.preemptor in self.reservations and not live.grant.reservation_id
        return is_victim and is_earlier and event.ends_ms == live.preempt_ms

    def draws(self, reservation: Reservation) -> list[Live]:
        reservation_id = reservation.made.reservation_id
        return [live for live in self.live.values() if live.grant.reservation_id == reservation_id]

    def _drawn_on(self, reservation: Reservation, row_id: str, kind: str) -> int:
        drawn = [part for live in self.draws(reservation) for part in self.supplied(live)]
        return sum(amount for row, each, amount in drawn if (row, each) == (row_id, kind))

    def vacant(self, row_id: str, kind: str) -> int:
        """Return the capacity that no allocation uses, whether reserved or not."""
        used = [part for live in self.live.values() for part in self.supplied(live)]
        total = sum(amount for row, each, amount in used if (row, each) == (row_id, kind))
        return self.rows[row_id].capacity.get(kind, 0) - total

    def holds_at(self, live: Live, at_ms: int | None) -> bool:
        """Return whether an allocation still runs. Only a claim can count on victims ending."""
        if at_ms is None:
            return True
        is_claimed = any(plan.held and plan.start_ms == at_ms for plan in self.respected)
        end_ms = live.known_end_ms if is_claimed or self.victims_gone else live.ends_ms
        return not end_ms or end_ms > at_ms

    def charged_to(self, grant: Granted) -> str:
        if grant.reservation_id:
            return self.reservations[grant.reservation_id].made.agent_type
        live = self.live.get(grant.allocation_id)
        return (live and live.payer) or grant.agent_type

    def undrawn(self, reservation: Reservation) -> dict[str, int]:
        left = Counter(dict(reservation.made.demand))
        for live in self.draws(reservation):
            if not self.original_of(live):
                left.subtract(dict(live.grant.demand))
        return left

    def undrawn_devices(self, reservation: Reservation) -> dict[int, int]:
        left = {int(device): units for device, units in reservation.made.devices}
        for live in self.draws(reservation):
            for device, units in live.grant.devices:
                if self._is_reserved_device(live, device):
                    left[int(device)] -= units
        return left

    def _is_reserved_device(self, live: Live, device: str) -> bool:
        if not live.grant.reservation_id:
            return False
        made = self.reservations[live.grant.reservation_id].made
        return made.node_id == live.grant.node_id and device in dict(made.devices)

    def waits_above(self, booking: commands.Reserve | ReservationMade) -> bool:
        """Return whether a higher priority waits for one of a booking's kinds, on a row that both can use."""
        return any(
            self.could_serve(row_id, Request.of(each.queued))
            and self.could_serve(row_id, Request.of(booking))
            for each in self.waiting.values()
            if each.queued.priority > booking.priority
            for row_id, row in self.rows.items()
            if row.capacity.keys() & dict(each.queued.demand) & dict(booking.demand).keys()
        )

    def free(self, row_id: str, kind: str, at_ms: int | None = None) -> int:
        taken = sum(a for row, k, _, a in self.charges(at_ms, row_id) if (row, k) == (row_id, kind))
        return self.rows[row_id].capacity.get(kind, 0) - taken - self._planned(row_id, kind, at_ms)

    def _planned(self, row_id: str, kind: str, at_ms: int | None) -> int:
        """Return the amount that the respected plans use at a future time."""
        active = [p for p in self.respected if at_ms is not None and is_active(p, at_ms)]
        return sum(a for p in active for r, k, a in planned_amounts(p) if (r, k) == (row_id, kind))

    def devices_free(self, row_id: str, at_ms: int | None = None) -> list[int]:
        row = self.rows[row_id]
        free = [0 if each in row.cordoned else DEVICE for each in range(len(row.event.devices))]
        for device, units in self._device_charges(row_id, at_ms):
            if device < len(free):
                free[device] -= units
        return free

    def _device_charges(self, row_id: str, at_ms: int | None) -> Iterator[tuple[int, int]]:
        yield from ((card.device, card.units) for card in self.withheld(row_id))
        for live in self.live.values():
            if live.grant.node_id == row_id and self.holds_at(live, at_ms):
                yield from (
                    (int(device), units)
                    for device, units in live.grant.devices
                    if at_ms is None or not self._is_reserved_device(live, device)
                )
        for reservation in self.reservations.values():
            made = reservation.made
            if made.node_id != row_id:
                continue
            if reservation.open and at_ms is None:
                yield from self.undrawn_devices(reservation).items()
            if at_ms is not None and made.start_ms <= at_ms < made.end_ms:
                yield from ((int(device), units) for device, units in made.devices)
        for plan in self.respected:
            if at_ms is not None and is_active(plan, at_ms):
                for (node_id, device), units in planned_devices(plan).items():
                    if node_id == row_id:
                        yield device, units

    def in_order(self) -> list[str]:
        return sorted(self.rows, key=lambda row_id: self.rows[row_id].serial)

    def place(self, request: Request, end_ms: int) -> Place | None:
        """Place a run that must fit from now until `end_ms`."""

        return self._place(
            request,
            lambda row_id: self.moments(row_id, end_ms),
            lambda ids: costs(self, request, ids, [None]),
        )

    def moments(self, row_id: str, end_ms: int) -> list[int | None]:
        """Return the times at which free capacity can fall before a run ends."""
        reservations = [w.made for w in self.reservations.values() if not w.open]
        starts = [made.start_ms for made in reservations if row_id in made.suppliers]
        found: list[int | None] = [t for t in starts if end_ms == NO_END or t < end_ms]
        found += [
            max(p.start_ms, self.now_ms)
            for p in self.respected
            if row_id in p.suppliers and (p.held or end_ms == NO_END or p.start_ms < end_ms)
        ]
        return [None, *found]

    def place_window(self, request: Request, start_ms: int, end_ms: int) -> Place | None:
        """Place a reservation, which must fit throughout its window."""
        starts = [w.made.start_ms for w in self.reservations.values() if not w.open]
        return self.place_at(request, [start_ms, *(t for t in starts if start_ms < t < end_ms)])

    def place_at(self, request: Request, at: list[int]) -> Place | None:
        """Place a request that must fit at all of these times."""
        moments: list[int | None] = [*at]
        return self._place(
            request, lambda _: moments, lambda ids: costs(self, request, ids, moments)
        )

    def _place(self, request, moments, ranked) -> Place | None:
        suppliers: dict[str, str] = {}
        for kind, amount in request.on_providers():
            fits = {
                row_id: free
                for row_id in self.in_order()
                if self.rows[row_id].event.provider and self.rows[row_id].state == READY
                if request.matches(self.rows[row_id])
                if (free := min(self.free(row_id, kind, t) for t in moments(row_id))) >= amount
            }
            if not fits:
                return None
            suppliers[kind] = best_provider(fits, request.policy)
        devices: Demand = ()
        node_id = ""
        if request.on_node():
            feasible = [r for r in self.in_order() if self.node_fits(r, request, moments(r))]
            if not feasible:
                return None
            cost = ranked(feasible)
            node_id = min(feasible, key=cost.__getitem__)
            suppliers.update((kind, node_id) for kind, _ in request.on_node())
            found = self._devices(node_id, request, moments(node_id))
            assert found is not None
            devices = found
        return node_id, tuple(suppliers[kind] for kind, _ in request.demand), devices

    def node_fits(self, row_id: str, request: Request, moments: list[int | None]) -> bool:
        row = self.rows[row_id]
        return (
            not row.event.provider
            and row.state == READY
            and request.matches(row)
            and all(self.free(row_id, k, t) >= a for k, a in request.on_node() for t in moments)
            and self._devices(row_id, request, moments) is not None
        )

    def could_serve(self, row_id: str, request: Request) -> bool:
        """Return whether a row is ready and matches, ignoring its capacity."""
        row = self.rows[row_id]
        return row.state == READY and request.matches(row)

    def devices_fit(self, row_id: str, request: Request) -> bool:
        return bool(self._devices(row_id, request, [None]))

    def _devices(self, row_id: str, request: Request, moments: list[int | None]) -> Demand | None:
        frees = [self.devices_free(row_id, t) for t in moments]
        free = [min(each) for each in zip(*frees, strict=True)]
        gpu = dict(request.demand).get("gpu", 0)
        if 0 < gpu < DEVICE and request.scores_fragmentation():
            at = [None] if None in moments else moments
            tried = options(self, request, row_id, at)
            fits = [device for _, _, device in tried if free[device] >= gpu]
            return ((str(fits[0]), gpu),) if fits else None
        return pick_devices(free, self.rows[row_id].event.devices, request)

    def fits(self, request: Request, members: int, end_ms: int, times=None) -> bool:
        """Return whether all members have capacity until `end_ms`, from now or at these times."""
        world = self.variant(live=dict(self.live))
        for member in range(members):
            place = world.place_at(request, times) if times else world.place(request, end_ms)
            if place is None:
                return False
            grant = Granted(
                -1 - member, 0, "", "default", "", "", 1, request.demand, *place, 0, 0, end_ms, 0, 0, 0
            )  # fmt: skip
            world.live[grant.allocation_id] = Live(grant, 0, end_ms)
        return True

    def members_on_empty_fleet(self, request: Request) -> int:
        providers = [r for r in self.rows.values() if r.event.provider and request.matches(r)]
        counts = [
            sum(r.capacity.get(kind, 0) // amount for r in providers)
            for kind, amount in request.on_providers()
        ]
        if request.on_node():
            counts.append(
                sum(members_of(r, request) for r in self.rows.values() if not r.event.provider)
            )
        return min(counts)

    def apply(self, event: Event) -> None:
        waited = fair_share.waiting_agents(self)
        if isinstance(event, Granted) and event.request_id in self.waiting:
            self.team_services.append((ranking_resources.teams_of(self, event.agent_type), event))
        self.past.apply(event, self._apply)
        if not self.waiting:
            self.team_services.clear()
        fair_share.record_services(self, waited)

    def _apply(self, event: Event) -> None:
        match event:
            case events.KindDefined():
                self.kinds.append(event.kind)
            case events.WeightsSet():
                self.weights = dict(event.weights)
            case events.WorkloadSet():
                self.workload = event.shapes
            case events.NodeRegistered():
                if event.node_id in self.rows:
                    self.rows[event.node_id].event = event
                else:
                    self.registrations += 1
                    self.rows[event.node_id] = Row(event, self.registrations)
            case events.NodeStateChanged():
                self.rows[event.node_id].state = event.state
                self.rows[event.node_id].deadline_ms = event.deadline_ms
                self.drains.pop(event.node_id, None)
                if event.state == READY:
                    self.rows[event.node_id].silent = False
            case events.NodeContactChanged():
                self.rows[event.node_id].silent = event.lost
            case events.NodeRemoved():
                del self.rows[event.node_id]
                self.reports.pop(event.node_id, None)
                self.watches.pop(event.node_id, None)
            case CardCordoned():
                self.rows[event.node_id].cordoned |= {int(event.card)}
            case CardUncordoned():
                self.rows[event.node_id].cordoned -= {int(event.card)}
            case CardsWatched():
                self.watches[event.node_id] = event
            case NodeMeasured() | DrainTried():
                self.apply_node_event(event)
            case CapacityAwaited():
                self.waits[event.owner_id] = event
                self.waited.add(event.node_id)
            case CapacityWaitEnded():
                del self.waits[event.owner_id]
            case events.QuotaSet():
                self.quotas[event.name] = event
            case events.QuotaDeleted():
                del self.quotas[event.name]
            case BudgetDelegated() | DelegationEnded():
                self.apply_delegation_event(event)
            case events.SessionOpened():
                self.sessions[event.session] = event.principal
            case events.SessionClosed():
                del self.sessions[event.session]
            case _:
                self._apply_request_event(event)

    def _set_undo(self, original: Live, undo_ms: int) -> None:
        """Set the time at which the replacement of a cancelled drain's migration ends."""
        if original.replacement in self.live:
            self.live[original.replacement].migrate_ms = undo_ms

    def _apply_request_event(self, event: Event) -> None:
        match event:
            case events.Queued():
                self.waiting[event.request_id] = Pending(event, event.started, self.now_ms)
            case events.Granted():
                self.token = event.token
                self.live[event.allocation_id] = Live(
                    event, event.expires_ms, event.ends_ms, self.now_ms
                )
                pending = self.waiting.get(event.request_id)
                if pending is not None:
                    plan = self.plans.pop(event.request_id, None)
                    if plan and plan.held and plan.members > 1 and not pending.queued.gang:
                        self.plans[event.request_id] = without_member(plan, event)
                    pending.started += 1
                    if not pending.queued.gang:
                        pending.level = 0  # The overdue rank lasts for one start.
                    if pending.started == pending.queued.count:
                        del self.waiting[event.request_id]
            case events.QueueSet() | events.Aged() | events.Unpromised():
                self.apply_order_event(event)
            case events.Renewed():
                live = self.live[event.allocation_id]
                if self.is_substitute(live, event) and not live.has_imposed_end:
                    wish = replace(live.grant.wish, end_ms=live.ends_ms)
                    live.grant = replace(
                        live.grant, end_imposed=True, wish=wish, ends_ms=event.ends_ms
                    )
                elif event.ends_ms == live.grant.wish.end_ms > live.ends_ms and not live.preempt_ms:
                    live.grant = replace(live.grant, end_imposed=False)
                live.expires_ms, live.ends_ms = event.expires_ms, event.ends_ms
            case events.Detached():
                live = self.live[event.allocation_id]
                if live.preemptor == FOR_CLOSED_WINDOW:
                    live.payer = self.charged_to(live.grant)
                live.grant = replace(live.grant, reservation_id=0, shared_draw=False)
            case events.Resized():
                live = self.live[event.allocation_id]
                live.grant = replace(
                    live.grant,
                    demand=event.demand,
                    suppliers=event.suppliers,
                    devices=event.devices,
                )
            case events.Ended():
                self.withhold(self.live[event.allocation_id], event.reason)
                self._set_undo(self.live.pop(event.allocation_id), 0)
                self.ended[event.allocation_id] = event.reason
            case events.Withdrawn():
                del self.waiting[event.request_id]
                self.plans.pop(event.request_id, None)
            case events.Promised():
                self.plans[event.request_id] = event
                if not event.held:
                    self.record_search(event.request_id)
            case events.PromiseDropped():
                del self.plans[event.request_id]
            case events.Migrating():
                live = self.live[event.allocation_id]
                live.replacement, live.migrate_ms = event.replacement, event.deadline_ms
                self._set_undo(live, event.undo_ms)
            case events.Stayed():
                live = self.live[event.allocation_id]
                self._set_undo(live, 0)
                live.replacement = live.migrate_ms = 0
            case events.Preempting():
                live = self.live[event.allocation_id]
                live.preempt_ms = event.deadline_ms
                if live.preemptor != FOR_CLOSED_WINDOW:
                    live.preemptor = event.preemptor
            case events.Spared():
                live = self.live[event.allocation_id]
                live.preempt_ms = live.preemptor = 0
            case events.ReservationMade():
                self.reservations[event.reservation_id] = Reservation(event)
            case events.ReservationMoved():
                reservation = self.reservations[event.reservation_id]
                reservation.made = replace(
                    reservation.made,
                    node_id=event.node_id,
                    suppliers=event.suppliers,
                    devices=event.devices,
                )
            case events.ReservationAtRisk():
                reservation = self.reservations[event.reservation_id]
                made = reservation.made
                if made.node_id == event.node_id:
                    made = replace(made, node_id="", devices=())
                left = tuple("" if row == event.node_id else row for row in made.suppliers)
                reservation.made = replace(made, suppliers=left)
            case events.ReservationOpened():
                self.reservations[event.reservation_id].open = True
            case events.ReservationEnded():
                del self.reservations[event.reservation_id]
                self.ended[event.reservation_id] = event.reason
            case events.LeaderTook():
                self.stop_charging_overdue()
                for live in self.live.values():
                    if live.expires_ms and not event.restart:
                        later = live.expires_ms + event.gap_ms
                        live.expires_ms = min(later, live.ends_ms or later)


def pick_devices(free: list[int], models: tuple[str, ...], request: Request) -> Demand | None:
    """Pick the fullest or emptiest device that fits a fraction, or the first free whole devices."""
    gpu = dict(request.demand).get("gpu", 0)
    if not gpu:
        return ()
    matching = [d for d in range(len(free)) if not request.models or models[d] in request.models]
    if gpu < DEVICE:
        fits = [d for d in matching if free[d] >= gpu]
        best = max if request.spreads() else min
        return ((str(best(fits, key=lambda d: free[d])), gpu),) if fits else None
    whole = [d for d in matching if free[d] == DEVICE][: gpu // DEVICE]
    return tuple((str(d), DEVICE) for d in whole) if len(whole) == gpu // DEVICE else None


def members_of(row: Row, request: Request) -> int:
    """Count the members that fit on an empty node."""
    attributes = dict(row.event.attributes)
    if not all(holds(attributes.get(c.key), c) for c in request.constraints):
        return 0
    counts = [row.capacity.get(kind, 0) // amount for kind, amount in request.on_node()]
    gpu = dict(request.demand).get("gpu", 0)
    if gpu:
        matching = sum(
            1 for model in row.event.devices if not request.models or model in request.models
        )
        counts.append(matching * (DEVICE // gpu) if gpu < DEVICE else matching // (gpu // DEVICE))
    return min(counts)


def parts(event) -> list[tuple[str, str, int]]:
    """Return the (row, kind, amount) of a grant, resize or reservation."""
    return [(row, *pair) for row, pair in zip(event.suppliers, event.demand, strict=True)]


def planned_amounts(plan: events.Promised) -> list[tuple[str, str, int]]:
    """Return a plan's (row, kind, amount), summed over its members."""
    totals = Counter()
    for row, (kind, amount) in zip(plan.suppliers, cycle(plan.demand)):
        totals[row, kind] += amount
    for standby in plan.standby_nodes:
        totals.update({(standby, k): n for (row, k), n in totals.items() if row == plan.nodes[0]})
    return [(row, kind, amount) for (row, kind), amount in totals.items()]


def planned_devices(plan: events.Promised) -> dict[tuple[str, int], int]:
    """Return a plan's units by (node, device)."""
    totals = Counter()
    for index, (device, units) in enumerate(plan.devices):
        totals[plan.nodes[index * len(plan.nodes) // len(plan.devices)], int(device)] += units
    return totals


def is_active(plan: events.Promised, at_ms: int) -> bool:
    return plan.start_ms <= at_ms and not 0 < plan.end_ms <= at_ms


def without_member(claim: events.Promised, grant: Granted) -> events.Promised:
    """Remove the member of a job array's claim that is most like a grant."""
    members = [
        [
            values[i * len(values) // claim.members : (i + 1) * len(values) // claim.members]
            for values in (claim.nodes, claim.suppliers, claim.devices)
        ]
        for i in range(claim.members)
    ]
    granted = (grant.node_id,), grant.suppliers, grant.devices
    members.remove(max(reversed(members), key=lambda member: list(map(eq, member, granted))))
    nodes, suppliers, devices = (sum(column, ()) for column in zip(*members, strict=True))
    return replace(claim, members=len(members), nodes=nodes, suppliers=suppliers, devices=devices)
