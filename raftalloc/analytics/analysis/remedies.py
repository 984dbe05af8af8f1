"""Suggest the change that relieves a bottleneck, sized from the requests that it blocked."""

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import Final

import numpy as np

from raftalloc.analytics.analysis.capacity import Blocked, CapacityModel
from raftalloc.analytics.analysis.forecaster import Floats
from raftalloc.analytics.analysis.history import Steps
from raftalloc.analytics.analysis.limit_room import find_room
from raftalloc.analytics.analysis.wording import (
    count_of,
    describe_amount,
    describe_cause,
    describe_remedy,
    describe_vector,
    shorten_kind,
    split_name,
)
from raftalloc.analytics.rollups.capacity import causes
from raftalloc.analytics.rollups.capacity.inventory import Candidates, Series
from raftalloc.analytics.rollups.measures import KIND
from raftalloc.api.v1.analytics_pb2 import Bottleneck
from raftalloc.core.model.commands import IN
from raftalloc.core.model.fleet.attribute_keys import NODE_ID_KEY
from raftalloc.core.model.quantities import NODE, format_quantity, unit_scale
from raftalloc.core.model.resources.custom_kinds import is_kind
from raftalloc.core.model.resources.gpu_models import requested_kind
from raftalloc.core.model.resources.sum_kinds import is_derived_kind
from raftalloc.core.model.scheduling import blockers
from raftalloc.core.model.scheduling.blockers import Blocker

_STEPS: Final = 200
_SAMPLE_MAX: Final = 50
LIMITS: Final = (blockers.QUOTA, blockers.AGENT_LIMIT, blockers.BORROWING)


class Remedies:
    """Suggestions for the `ranked` causes of a period. A rejection counts as `weight_ms` of waiting."""

    def __init__(self, model: CapacityModel, ranked: Sequence[str], weight_ms: float) -> None:
        self._ranked = ranked
        self._model = model
        self._inventory = model.inventory
        self._weight_ms = weight_ms
        self._step_ms = model.history.round_step_ms(_STEPS)

    def suggest(self, cause: Blocker, blocked: Sequence[Blocked]) -> Bottleneck:
        """Return a bottleneck with only the fields of its suggestion."""
        rows = sorted((each for each in blocked if each.form.need), key=self._delay, reverse=True)
        if cause.type == blockers.PLACEMENT and rows:
            need = rows[0].need
            size = describe_vector(need.demand, " or ".join(need.gpu_models))
            if need.gpu_memory_mib:
                size += (
                    f", on a card of at least {format_quantity('memory', need.gpu_memory_mib)} GB"
                )
            if need.members > 1:
                return Bottleneck(
                    suggestion=f"correct the gangs, or add nodes until {need.members} members fit ({size} each)"
                )
            return Bottleneck(suggestion=f"{describe_remedy(cause)} ({size})")
        rows = [each for each in rows if each.need.amount(cause.kind)][:_SAMPLE_MAX]
        if not (rows and (is_kind(cause.kind) or is_derived_kind(cause.kind))):
            return Bottleneck(suggestion=describe_remedy(cause))
        members = self._count_unmet(cause)
        if cause.type in LIMITS:
            return self._raise_limit(cause, rows, members)
        return self._relieve_fleet(cause, rows, members)

    def _delay(self, blocked: Blocked) -> float:
        return blocked.wait_ms + self._weight_ms * blocked.rejections

    @cached_property
    def _usage(self) -> Steps:
        return self._model.history.steps(("allocated", "granted"), (KIND,), self._step_ms)

    @cached_property
    def _blocked_steps(self) -> dict[str, Floats]:
        return self._model.blocked_steps(self._ranked, self._step_ms)

    def _count_unmet(self, cause: Blocker) -> float:
        """Return the mean number of members that went without while a cause was active.

        A rejected request is assumed to have run as long as the mean grant of its kind.
        """
        waiting, rejections = self._blocked_steps[cause.encode()]
        if not (is_active := waiting + rejections > 0).any():
            return 0
        allocated, granted = self._usage.groups.get((cause.kind,), np.zeros((2, 1))).sum(axis=1)
        run_steps = min(allocated / granted / self._step_ms, len(waiting)) if granted else 1
        window = np.clip(run_steps - np.arange(int(run_steps) + 1), 0, 1)
        running = np.convolve(rejections, window)[: len(waiting)]
        return float((waiting + running)[is_active].mean())

    def _add_amount(
        self, cause: Blocker, rows: Sequence[Blocked], members: float, room: float = 0
    ) -> Bottleneck:
        """Add what the largest request needs beyond `room`. For a backlog, at most double the usage."""
        kind = cause.kind
        usage = self._usage
        used_key = (requested_kind(kind),)
        sizes = [each.need.amount(kind) for each in rows]
        unmet = members * np.average(sizes, weights=list(map(self._delay, rows)))
        used = (
            (usage.groups[used_key][0] / usage.lengths_ms).max() if used_key in usage.groups else 0
        )
        if providers := causes.providers_of(cause):
            registered = filter(None, map(self._inventory.fleet.find, providers))
            used = min(used, sum(dict(each.capacity).get(kind, 0) for each in registered))
        backlog = min(unmet - room, used, self._find_headroom(cause))
        lacking = max(backlog, _largest_amount(kind, rows) - room)
        increase = math.ceil(round(lacking / unit_scale(kind), 6))
        amount = describe_amount(kind, increase, " or ".join(split_name(cause)[2]))
        return Bottleneck(increase=increase, suggestion=describe_remedy(cause, amount))

    def _find_headroom(self, cause: Blocker) -> float:
        """Return the capacity above a quota's limit. More than that would admit nothing."""
        quota = self._model.tracker.limits.quotas.get(cause.name)
        if not (quota and cause.type == blockers.QUOTA and self._model.sees_nodes):
            return math.inf
        supply = self._inventory.in_service().get(Series(cause.kind), 0)
        headroom = supply - dict(quota.limits).get(cause.kind, supply)
        return headroom if headroom > 0 else math.inf

    def _raise_limit(self, cause: Blocker, rows: Sequence[Blocked], members: float) -> Bottleneck:
        """Also raise the other limits, and relieve the fleet, that would block the same requests."""
        room = self._find_room(cause, rows)
        found = self._add_amount(cause, rows, members, room)
        usable = found.increase * unit_scale(cause.kind) + room
        admitted = usable / rows[0].need.amount(cause.kind)
        for other, shortfall in self._find_next_limits(cause, rows[0], admitted):
            amount = describe_amount(other.kind, math.ceil(shortfall / unit_scale(other.kind)))
            found.suggestion += f" and the {describe_cause(other)} by {amount}"
        delays = Counter[str]()
        for each in rows:
            delays[each.fleet] += round(self._delay(each))
        if delays.pop("", 0) < delays.total():
            ((key, _),) = delays.most_common(1)
            rows = [each for each in rows if each.fleet == key]
            admitted = usable / rows[0].need.amount(cause.kind)
            also = self._relieve_fleet(Blocker.decode(key), rows, min(members, admitted))
            found.suggestion += f" and, as the fleet was short too, {also.suggestion}"
            found.add_nodes = also.add_nodes
            found.like_node = also.like_node
        return found

    def _find_room(self, cause: Blocker, rows: Sequence[Blocked]) -> float:
        is_active = self._blocked_steps[cause.encode()].sum(axis=0) > 0
        room = find_room(self._model, cause, rows[0].form.path, is_active, self._step_ms)
        # If all requests would have fitted, the limit has changed, or a booking took the room.
        return room if room < _largest_amount(cause.kind, rows) else 0

    def _find_next_limits(
        self, cause: Blocker, blocked: Blocked, members: float
    ) -> Iterator[tuple[Blocker, int]]:
        """Yield the other limits on a request's path that have no room for more members, and by how much."""
        history = self._model.history
        limits = self._model.tracker.limits
        is_active = self._blocked_steps[cause.encode()].sum(axis=0) > 0
        for name in filter(limits.is_firm, reversed(blocked.form.path)):
            for kind, limit in limits.quotas[name].limits:
                other = Blocker(blockers.QUOTA, kind, name)
                added = round(members * blocked.need.amount(kind))
                if other == cause or not added:
                    continue
                steps = history.under(name).steps(("allocated",), (), self._step_ms, kind=(kind,))
                used = limits.used(name, kind) if history.until_ms == history.now_ms else 0
                if () in steps.groups and len(steps.lengths_ms) == len(is_active):
                    means = steps.groups[()][0] / steps.lengths_ms
                    used = max(used, round(means[is_active].max(initial=0)))
                if used + added > limit:
                    yield other, min(added, used + added - limit)

    def _relieve_fleet(self, cause: Blocker, rows: Sequence[Blocked], members: float) -> Bottleneck:
        inventory = self._inventory
        sees_nodes = self._model.sees_nodes
        if cause.type in causes.LACKING:
            if causes.providers_of(cause):
                return self._enlarge_provider(cause, rows, members)
            if sees_nodes and self._inventory.scope(cause.kind) == NODE:
                return self._add_nodes(cause, rows, members)
            return self._add_amount(cause, rows, members)
        if not sees_nodes or cause.type not in (causes.RESERVED, causes.OUT_OF_SERVICE):
            return Bottleneck(suggestion=describe_remedy(cause))
        fleet = inventory.fleet
        suitable = np.unique(np.concatenate([self._find(cause, each).rows for each in rows]))
        if cause.type == causes.RESERVED:
            booked = self._model.tracker.upcoming.at(self._model.history.now_ms)
            is_held = inventory.reserved.sum(axis=1) > 0
            for duration_ms in {each.need.duration_ms for each in rows}:
                is_held |= booked(duration_ms).any(axis=1)
            named = list(suitable[is_held[suitable]])
            over = "none: the reservations have ended or are in use"
        else:
            named = list(suitable[~(fleet.is_ready | inventory.is_template)[suitable]])
            over = "none: no suitable node is out of service any more"
        nodes = sorted(fleet.ids[row] for row in named)
        return Bottleneck(
            nodes=nodes, suggestion=describe_remedy(cause, "", nodes) if nodes else over
        )

    def rank_providers(self, cause: Blocker) -> list[str]:
        """Return a cause's providers, those in service first."""
        fleet = self._inventory.fleet
        rows = {name: fleet.row(name) for name in causes.providers_of(cause)}
        return sorted(rows, key=lambda name: rows[name] < 0 or not fleet.is_ready[rows[name]])

    def _enlarge_provider(
        self, cause: Blocker, rows: Sequence[Blocked], members: float
    ) -> Bottleneck:
        increase = self._add_amount(cause, rows, members).increase
        provider = self.rank_providers(cause)[0]
        kind = shorten_kind(cause.kind, self._inventory.fleet, [provider])
        text = f"add {describe_amount(kind, increase)} to {provider}, if it can serve that much"
        return Bottleneck(increase=increase, suggestion=text)

    def _add_nodes(self, cause: Blocker, rows: Sequence[Blocked], members: float) -> Bottleneck:
        """Add copies of the node that suits most of the delay, at most doubling the suitable ones."""
        inventory = self._inventory
        movable = [each for each in rows if not _is_pinned(each)]
        if not movable:
            return Bottleneck(
                suggestion="let the requests use other nodes than those that they name"
            )
        candidates = [self._find(cause, each) for each in movable]
        per_node = np.zeros((len(movable), len(inventory.is_template)))
        for counts, nodes in zip(per_node, candidates, strict=True):
            counts[nodes.rows] = nodes.members(nodes.capacity)
        is_addable = inventory.addable()
        if not per_node[:, is_addable].any():
            return self._add_amount(cause, rows, members)
        delays = np.array(list(map(self._delay, movable)))
        ranked = np.concatenate([each.ranked() for each in candidates])
        ranked = ranked[is_addable[ranked]]
        row = int(ranked[(delays.round() @ (per_node > 0))[ranked].argmax()])
        suits = per_node[:, row] > 0
        shares = 1 / per_node[suits, row]
        unmet = min(members * (shares @ delays[suits]) / delays.sum(), per_node.any(axis=0).sum())
        gangs = np.array([each.need.members for each in movable])[suits]
        count = max(1, math.ceil(round(max(unmet, (gangs * shares).max()), 6)))
        return self._describe_addition(cause, row, count)

    def _describe_addition(self, cause: Blocker, row: int, count: int) -> Bottleneck:
        inventory = self._inventory
        kind = cause.kind
        node, (pool, model) = inventory.node(row), inventory.segment(row)
        increase = count * dict(node.capacity)[kind] / unit_scale(kind)
        nodes = count_of(count, "node")
        amount = describe_amount(kind, increase, model)
        if inventory.is_elastic(pool):
            text = f"raise the maximum size of pool {pool} by {nodes} ({amount})"
        else:
            text = f"add {nodes} like {node.node_id} ({amount})" + f" to pool {pool}" * bool(pool)
        if cause.type == blockers.DEDICATED_POOL:
            text += f", or move idle nodes out of pool {cause.name}"
        like_node = "" if inventory.is_template[row] else node.node_id
        return Bottleneck(suggestion=text, increase=increase, add_nodes=count, like_node=like_node)

    def _find(self, cause: Blocker, blocked: Blocked) -> Candidates:
        inventory = self._inventory
        return Candidates(inventory, blocked.need, cause.kind, inventory.open_to(blocked.form.path))


def _largest_amount(kind: str, rows: Sequence[Blocked]) -> int:
    return max(each.need.amount(kind) * each.need.members for each in rows)


def _is_pinned(blocked: Blocked) -> bool:
    return any((each.key, each.operator) == (NODE_ID_KEY, IN) for each in blocked.need.constraints)
