"""Charge waits and rejections to their cause at the time.

The scheduler records a cause once, when it queues a request. A review checks it against the present
fleet and quota limits, for all equal requests at once.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any, Final, NamedTuple

from raftalloc.analytics.rollups import measures
from raftalloc.analytics.rollups.budget_scopes import scoped_blocker
from raftalloc.analytics.rollups.capacity import causes
from raftalloc.analytics.rollups.capacity.causes import (
    LACKING,
    QUOTA_CAUSES,
    FleetCause,
    name_cause,
)
from raftalloc.analytics.rollups.capacity.inventory import (
    Candidates,
    Inventory,
    Segment,
    Series,
    series_of,
)
from raftalloc.analytics.rollups.capacity.limits import QuotaLimits
from raftalloc.analytics.rollups.capacity.needs import Need
from raftalloc.analytics.rollups.capacity.upcoming import Booked
from raftalloc.analytics.rollups.facts import Facts
from raftalloc.analytics.rollups.frames import Array, Value
from raftalloc.analytics.rollups.labels import Labels
from raftalloc.analytics.rollups.measures import BLOCKER, CAUSE, EPOCH, FLEET, NEED, PATH, POOL
from raftalloc.core.model.commands import Allocate
from raftalloc.core.model.events import Queued, Refused
from raftalloc.core.model.quantities import GPU, NODE
from raftalloc.core.model.resources.card_memory import share_of
from raftalloc.core.model.resources.custom_kinds import is_kind
from raftalloc.core.model.scheduling import blockers
from raftalloc.core.model.scheduling.blockers import Blocker

REVIEWED_MAX: Final = 40
"""The forms of pending, and of rejected, requests that one review checks."""
NEEDS_PER_HOUR: Final = 10
"""Advice is sized from a sample: this many needs of each cause, and any that are larger."""
_KEPT_CAUSES: Final = (blockers.PREEMPTION, blockers.UNKNOWN)


class Form(NamedTuple):
    """The properties of equal requests. `need` and `recorded`, the scheduler's cause, are encoded."""

    path: tuple[str, ...]
    need: str
    recorded: str


class Verdict(NamedTuple):
    """A cause, and any cause in the fleet, which can exist beside it."""

    cause: Blocker
    fleet_cause: FleetCause | None = None

    def unmet(self, need: Need) -> dict[Series, int]:
        """Return one member's demand on the fleet, which is none while a quota holds it back."""
        if self.fleet_cause is None or self.cause.type in QUOTA_CAUSES:
            return {}
        kind = self.fleet_cause.cause.kind
        return dict.fromkeys(series_of(self.fleet_cause.segment, kind), need.amount(kind))


@dataclass(slots=True)
class Group:
    """The pending members of one form. `queued_ms` and `duration_ms` are the latest arrival's."""

    form: Form
    verdict: Verdict
    labels: Mapping[str, Value]
    queued_ms: int = 0
    members: int = 0
    duration_ms: int = 0


class BlockedRequests:
    """The pending requests by form, and the rejections since the last review.

    Attributes:
        groups: In the order in which they are next reviewed.
        backlog: The amounts that wait for the fleet.
        changed_ms: The last change to each quota's rules while requests waited.
    """

    def __init__(self, inventory: Inventory, limits: QuotaLimits, labels: Labels) -> None:
        self._inventory = inventory
        self._limits = limits
        self._labels = labels
        self.epoch = ""
        self.groups: OrderedDict[Form, Group] = OrderedDict()
        self.requests: dict[int, Group] = {}
        self.rejections: dict[Form, list[tuple[int, str, int]]] = {}
        self.backlog: Counter[Series] = Counter()
        self.changed_ms: dict[str, int] = {}
        self._stored_needs: dict[Blocker, dict[str, int]] = {}

    def begin_hour(self) -> None:
        self._stored_needs.clear()
        waiting = {name for form in self.groups for name in form.path}
        self.changed_ms = {name: at for name, at in self.changed_ms.items() if name in waiting}

    def queue(self, at_ms: int, event: Queued) -> None:
        """Follow a request. `change` adds its members."""
        if event.reservation_id:
            return
        form = self._form(event, blockers.queued_blocker(event))
        if form not in self.groups:
            verdict = _as_recorded(form)
            self.groups[form] = Group(form, verdict, self._label(form, verdict))
            self.groups.move_to_end(form, last=False)
        group = self.requests[event.request_id] = self.groups[form]
        group.queued_ms = at_ms
        group.duration_ms = event.duration_ms

    def change(self, at_ms: int, request_id: int, members: int, left: int, facts: Facts) -> None:
        """Add or remove members of a request, of which `left` then wait."""
        if group := self.requests.get(request_id):
            group.members += members
            self._post(at_ms, group, members, facts)
            if not left:
                del self.requests[request_id]
            if not group.members:
                del self.groups[group.form]

    def time_out(self, at_ms: int, request_id: int, members: int, facts: Facts) -> None:
        if group := self.requests.get(request_id):
            facts.add(at_ms, measures.REFUSED, group.labels, members)

    def reject(self, at_ms: int, event: Refused, command: Allocate) -> None:
        form = self._form(command, scoped_blocker(event))
        duration_ms = command.duration_ms or self._limits.default_duration_ms(form.path)
        self.rejections.setdefault(form, []).append((at_ms, event.agent_id, duration_ms))

    def review(self, at_ms: int, booked: Booked, facts: Facts) -> Counter[Series]:
        """Update the causes, and return the demand that was rejected since the last review."""
        rejected: Counter[Series] = Counter()
        if not (self.groups or self.rejections):
            return rejected
        groups = list(islice(self.groups.values(), REVIEWED_MAX))
        forms = [group.form for group in groups] + list(islice(self.rejections, REVIEWED_MAX))
        found = {form: self._find_fleet_cause(form) for form in forms}
        ahead = {each.segment: each for group in groups if (each := found[group.form])}

        def judge(form: Form, rule: Blocker | None, duration_ms: int) -> Verdict:
            if rule:
                return Verdict(rule, found[form])
            fleet_cause = found[form] or self._find_obstacle(form, ahead, booked(duration_ms))
            return Verdict(fleet_cause.cause, fleet_cause) if fleet_cause else _as_recorded(form)

        for group in groups:
            self.groups.move_to_end(group.form)
            verdict = judge(
                group.form, self._find_rule(group, found[group.form]), group.duration_ms
            )
            if verdict != group.verdict:
                self._post(at_ms, group, -group.members, facts)
                group.verdict = verdict
                group.labels = self._label(group.form, verdict, group.duration_ms)
                self._post(at_ms, group, group.members, facts)
        for form, calls in self.rejections.items():
            verdict = _as_recorded(form)
            need = Need.decode(form.need)
            times, agent_ids, durations = zip(*calls, strict=True)
            if form in found and verdict.cause.type != blockers.PLACEMENT:
                rule = None if verdict.cause.type in LACKING else verdict.cause
                verdict = judge(form, rule, durations[-1])
            labels = self._label(form, verdict, durations[-1])
            for rejected_ms, count in Counter(times).items():
                facts.add(rejected_ms, measures.REFUSED, labels, count)
            agents = len(set(agent_ids))  # Retries are not more demand.
            for series, amount in verdict.unmet(need).items():
                rejected[series] += amount * need.members * agents
        self.rejections = {}
        return rejected

    def retry(
        self, form: Form, cause: Blocker, booked: Booked, fractions: Callable[[int], list[int]]
    ) -> Verdict | None:
        """Return the cause for which a request that `cause` rejected would be rejected now.

        `fractions` lists the allocations of part of a GPU on a row, oldest first.
        """
        inventory = self._inventory
        need = Need.decode(form.need)
        path = self._path(form)
        if limit := self._limits.find_reached(need, path):
            return Verdict(limit)
        if cause.type not in causes.FLEET_CAUSES:
            return None
        if fleet_cause := self._find_fleet_cause(form):
            return Verdict(fleet_cause.cause, fleet_cause)
        obstacle = self._find_obstacle(form, {}, booked(need.duration_ms))
        if obstacle is None or obstacle.cause != cause:
            return None
        if cause.kind == GPU and cause.type in LACKING:
            # On a node with several models, take the allocated GPUs to be the requested ones.
            nodes = Candidates(
                inventory, need, GPU, inventory.open_to(path) & inventory.fleet.is_ready
            )
            taken = inventory.allocated[nodes.rows, inventory.kinds[GPU]]
            free = nodes.capacity[:, nodes.kinds.index(GPU)] - taken
            if not any(
                causes.fits_devices(need.amount(GPU), amount, fractions(row))
                for row, amount in zip(nodes.rows.tolist(), free.tolist(), strict=True)
                if amount >= need.amount(GPU)
            ):
                return Verdict(cause, obstacle)
        return Verdict(cause, obstacle) if cause.type == causes.RESERVED else None

    def _find_fleet_cause(self, form: Form) -> FleetCause | None:
        need = Need.decode(form.need)
        return causes.find_fleet_cause(self._inventory, need, self._path(form), self.backlog)

    def post_levels(self, at_ms: int, sign: int, facts: Facts) -> None:
        """Take back (-1) or restore (+1) all levels."""
        for group in self.groups.values():
            self._post(at_ms, group, sign * group.members, facts)

    def _find_rule(self, group: Group, fleet_cause: FleetCause | None) -> Blocker | None:
        """Return the cause of a wait, unless it lies in the fleet."""
        form = group.form
        recorded = Blocker.decode(group.form.recorded)
        if recorded.type in _KEPT_CAUSES:
            return recorded
        if reached := self._limits.find_reached(Need.decode(form.need), self._path(form)):
            return reached
        if recorded.type in LACKING:
            return None
        if fleet_cause is None:
            return recorded
        # The fold cannot check a quota's other rules, so they stand until the quota changes.
        is_limit = recorded.type == blockers.QUOTA and is_kind(recorded.kind)
        is_lifted = (
            recorded.type not in QUOTA_CAUSES
            or (is_limit and self._limits.is_firm(recorded.name))
            or self.changed_ms.get(recorded.name, 0) > group.queued_ms
        )
        return None if is_lifted else recorded

    def _find_obstacle(
        self, form: Form, ahead: Mapping[Segment, FleetCause], booked: Array
    ) -> FleetCause | None:
        """Explain a request that seems to fit: the capacity is kept for other work."""
        inventory = self._inventory
        need = Need.decode(form.need)
        recorded = _as_recorded(form).cause
        if not is_kind(recorded.kind):
            return None
        nodes = Candidates(inventory, need, recorded.kind, inventory.open_to(self._path(form)))
        if not len(nodes.rows):
            return None
        segment = inventory.segment(nodes.ranked()[0])
        taken = booked[nodes.rows[:, None], [inventory.kinds[kind] for kind in nodes.kinds]]
        free, unbooked = (
            nodes.members(each)[nodes.is_ready].sum()
            for each in (nodes.free, (nodes.free - taken).clip(0))
        )
        if unbooked < need.members <= free:
            return FleetCause(name_cause(causes.RESERVED, recorded.kind, need), segment)
        # Providers share a segment, but not a queue.
        is_on_nodes = inventory.scope(recorded.kind) == NODE
        if is_on_nodes and (other := ahead.get(segment)):
            return FleetCause(name_cause(other.cause.type, other.cause.kind, need), segment)
        # The fold does not follow single devices or topology rules, so trust the scheduler.
        return FleetCause(recorded, segment)

    def _form(self, request: Allocate | Queued, recorded: str) -> Form:
        path = self._labels.payers.path(request.agent_type)
        need = Need.of(request)
        if need.gpu_memory_mib and isinstance(request, Allocate):
            need = self._with_share(need)
        return Form(path, need.encode(), recorded)

    def _with_share(self, need: Need) -> Need:
        """Replace the whole card of a command for GPU memory with the share that it would wait for."""
        fleet = self._inventory.fleet
        is_suitable = fleet.model_mask(*need.cards) & self._inventory.accepted(need, GPU)[:, None]
        if not is_suitable.any():
            return need
        share = share_of(need.gpu_memory_mib, int(fleet.device_mib[is_suitable].min()))
        return replace(need, demand=tuple((dict(need.demand) | {GPU: share}).items()))

    def _path(self, form: Form) -> tuple[str, ...]:
        """Return the quota path in the present tree."""
        return self._labels.payers.path(form.path[-1])

    def _label(self, form: Form, verdict: Verdict, duration_ms: int = 0) -> dict[str, Value]:
        need = Need.decode(form.need)
        short = verdict.fleet_cause.cause if verdict.fleet_cause else verdict.cause
        # Only `FLEET` names providers. Older releases would take those in `CAUSE` for GPU models.
        named = causes.with_providers(self._inventory, short, need, self._path(form))
        stored = self._stored_needs.setdefault(
            named if short == verdict.cause else verdict.cause, {}
        )
        if verdict.cause.type == causes.RESERVED:
            form = form._replace(need=replace(need, duration_ms=duration_ms).encode())
        size = measures.bucket_bound(need.amount(verdict.cause.kind) * need.members)
        if len(stored) < NEEDS_PER_HOUR or size > max(stored.values()):
            stored[form.need] = size
        return {
            EPOCH: self.epoch,
            PATH: form.path,
            POOL: need.pool,
            measures.BUCKET: str(size),
            BLOCKER: form.recorded,
            CAUSE: verdict.cause.encode(),
            FLEET: named.encode() if verdict.fleet_cause or named != short else "",
            measures.SHORT_POOL: verdict.fleet_cause.segment.pool if verdict.fleet_cause else "",
            NEED: form.need if form.need in stored else "",
        }

    def _post(self, at_ms: int, group: Group, members: int, facts: Facts) -> None:
        facts.add(at_ms, measures.UNMET, group.labels, members)
        self._add_backlog(group, members)

    def _add_backlog(self, group: Group, members: int) -> None:
        for series, amount in group.verdict.unmet(Need.decode(group.form.need)).items():
            self.backlog[series] += amount * members

    def save(self) -> dict[str, Any]:
        positions = {form: position for position, form in enumerate(self.groups)}
        return {
            "groups": [
                (
                    each.form,
                    each.verdict,
                    each.labels,
                    each.queued_ms,
                    each.members,
                    each.duration_ms,
                )
                for each in self.groups.values()
            ],
            "requests": {number: positions[each.form] for number, each in self.requests.items()},
            "changed_ms": self.changed_ms,
        }

    def load(self, saved: Mapping[str, Any]) -> None:
        for form, (cause, short), *rest in saved["groups"]:
            fleet_cause = short and FleetCause(Blocker(*short[0]), Segment(*short[1]))
            group = Group(Form(*form), Verdict(Blocker(*cause), fleet_cause), *rest)
            self.groups[group.form] = group
            self._add_backlog(group, group.members)
        groups = list(self.groups.values())
        self.requests = {number: groups[each] for number, each in saved["requests"].items()}
        self.changed_ms = saved["changed_ms"]


def _as_recorded(form: Form) -> Verdict:
    cause = Blocker.decode(form.recorded)
    if cause.type in (blockers.RESOURCE, blockers.POOL) and cause.kind == GPU:
        cause = name_cause(cause.type, GPU, Need.decode(form.need))
    return Verdict(cause)
