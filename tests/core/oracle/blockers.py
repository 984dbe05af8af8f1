"""Verify the blockers and remedies of an explanation, using only the state's query views."""

from collections import Counter
from dataclasses import dataclass, replace

from raftalloc.core.decide.allocations import to_queued
from raftalloc.core.model.commands import Allocate, Origin
from raftalloc.core.model.events import READY, Promised
from raftalloc.core.model.quantities import NODE, kind_scope
from raftalloc.core.model.records import Blocker, BlockerSets, Change, Node
from raftalloc.core.query import views
from raftalloc.core.scheduler.backfill.planning import plan_all_lanes_ahead
from raftalloc.core.state.root import State
from tests.core.oracle.constraints import holds
from tests.core.oracle.quota_blockers import Rule, Tree


@dataclass
class Row:
    node: Node
    is_ready: bool
    capacity: dict[str, int]
    free: dict[str, int]


@dataclass(frozen=True)
class Move:
    """A migration's source node and optional target."""

    leaving: str
    to: str = ""

    def may_go(self, node_id: str) -> bool:
        return node_id == self.to if self.to else node_id != self.leaving


class World:
    """The rows and quota rules that a request must satisfy."""

    def __init__(self, state: State, request: Allocate, move: Move | None = None) -> None:
        self.request, self.move = request, move
        self.has_provider_choice = state.rules.provider_choice
        self.rows = [_row(node) for node in views.nodes(state, limit=1 << 20)]
        members = request.count if request.gang else 1
        self.rules = list(Tree(state, request).rules(members))

    @property
    def members(self) -> int:
        return self.request.count if self.request.gang else 1

    def fits(self) -> bool:
        """Return whether one member fits. Reservations and GPU models are ignored."""
        return not self.failing_quotas() and not self.failing_providers() and self.any_node()

    def failing_quotas(self) -> list[Rule]:
        return [rule for rule in self.rules if rule.left < rule.requested]

    def failing_providers(self) -> list[tuple[str, int, int]]:
        """Return (kind, requested, most free) for each kind that no provider can supply."""
        providers = [row for row in self.rows if row.node.provider and row.is_ready]
        needs_node = any(kind_scope(kind) == NODE for kind, _ in self.request.demand)
        if self.has_provider_choice and not needs_node:  # Its constraints select providers.
            providers = list(filter(self.matches, providers))
        found = []
        for kind, amount in self.request.demand:
            if kind_scope(kind) == NODE:
                continue
            most = max((row.free.get(kind, 0) for row in providers), default=0)
            if most < amount:
                found.append((kind, amount, max(0, most)))
        return found

    def any_node(self) -> bool:
        wanted = [kind for kind, _ in self.request.demand if kind_scope(kind) == NODE]
        return not wanted or any(not self.blockers_of(row) for row in self.nodes)

    @property
    def nodes(self) -> list[Row]:
        return [row for row in self.rows if not row.node.provider]

    def matches(self, row: Row) -> bool:
        attributes = dict(row.node.attributes)
        is_added = row.node.node_id == "added"  # An added row is assumed to match.
        return is_added or all(holds(attributes.get(c.key), c) for c in self.request.constraints)

    def blockers_of(self, row: Row) -> set[tuple[str, str]]:
        """Return the (code, kind) of each blocker that excludes a node."""
        found = set()
        if self.move is not None and not self.move.may_go(row.node.node_id):
            found.add(("ELSEWHERE", ""))
        if not row.is_ready:
            found.add(("NODE_STATE", ""))
        if not self.matches(row):
            found.add(("CONSTRAINTS", ""))
        for kind, amount in self.request.demand:
            if kind_scope(kind) == NODE and row.free.get(kind, 0) < amount:
                found.add(("NO_CAPACITY", kind))
        return found

    def apply(self, change: Change, *, less: int = 0) -> None:
        """Apply a suggested change, reduced by `less`."""
        amount = change.amount - less
        if change.what in ("RAISE_QUOTA", "RAISE_BUDGET"):
            self._raise(change, amount)
            return
        if change.what == "ADD":
            # Node kinds and provider kinds need separate rows.
            new = replace(_NEW, provider=kind_scope(change.kind) != NODE)
            added = [row for row in self.rows if row.node == new]
            if not added:
                self.rows.append(Row(new, True, {}, {}))
                added = self.rows[-1:]
            added[0].free[change.kind] = amount
            return
        (row,) = [row for row in self.rows if row.node.node_id == change.subject]
        if change.what == "READY":
            row.is_ready = not less
        else:
            row.free[change.kind] = row.free.get(change.kind, 0) + amount

    def _raise(self, change: Change, amount: int) -> None:
        """Raise the first matching rule that fails and has not been raised."""
        about = (change.rule, change.subject, change.kind)
        rule = next(
            rule
            for rule in self.rules
            if (rule.name, rule.quota, rule.kind) == about
            and rule.left < rule.requested
            and not rule.raised
        )
        rule.left += amount
        rule.raised = True


_NEW = Node(
    node_id="added",
    provider=False,
    state=READY,
    capacity=(),
    used=(),
    held=(),
    devices=(),
    attributes=(),
    static=True,
    deadline_ms=0,
    allocations=0,
)


def _row(node: Node) -> Row:
    capacity, used, held = dict(node.capacity), dict(node.used), dict(node.held)
    free = {kind: capacity[kind] - used.get(kind, 0) - held.get(kind, 0) for kind in capacity}
    return Row(node, node.state == READY, capacity, free)


def meets_plans(state: State, request: Allocate) -> bool:
    """Return whether capacity is, or is about to be, kept for others. `verify` does not model that."""
    events = plan_all_lanes_ahead(state, to_queued(state, request, Origin()))
    return bool(state.planned_starts.by_id) or any(isinstance(each, Promised) for each in events)


def verify(
    state: State, request: Allocate, explanation: BlockerSets, move: Move | None = None
) -> list[str]:
    """Return the errors in an explanation."""
    world = World(state, request, move)
    errors = []
    if world.fits():
        return [] if not explanation.sets else ["it fits, and blockers are named"]
    quotas = Counter(
        (rule.name, rule.quota, rule.kind, rule.requested, max(0, rule.left))
        for rule in world.failing_quotas()
    )
    providers = {kind: (requested, most) for kind, requested, most in world.failing_providers()}
    named_quotas: Counter[tuple[str, str, str, int, int]] = Counter()
    named_providers, node_sets = set(), []
    for blockers in explanation.sets:
        first = blockers[0]
        if first.code in ("QUOTA_EXCEEDED", "BUDGET_EXCEEDED"):
            about = (first.rule, first.subject, first.kind)
            named_quotas[*about, first.requested, first.available] += 1
        elif first.code == "NO_PROVIDER":
            named_providers.add(first.kind)
            if (first.requested, first.available) != providers.get(first.kind):
                errors.append(f"{first} misstates the providers' capacity")
        else:
            node_sets.append(blockers)
    if named_quotas != quotas or named_providers != set(providers):
        errors.append(
            f"{quotas} and {set(providers)} fail; {named_quotas}, {named_providers} are named"
        )
    if len(node_sets) != (0 if world.any_node() else 1):
        errors.append(f"{len(node_sets)} sets of nodes are named")
    for blockers in node_sets:
        errors += _verify_nodes(world, blockers)
    return errors + _verify_changes(state, request, explanation.changes, move)


def _verify_nodes(world: World, blockers: tuple[Blocker, ...]) -> list[str]:
    """The blockers must exclude every node, and be minimal."""
    errors = []
    keys = [(each.code, each.kind) for each in blockers]
    excluded = [world.blockers_of(row) for row in world.nodes]
    if not all(any(key in each for key in keys) for each in excluded):
        errors.append(f"a node is excluded by none of {keys}")
    for left_out in keys:
        rest = [key for key in keys if key != left_out]
        if excluded and all(any(key in each for key in rest) for each in excluded):
            errors.append(f"{left_out} could be left out of {keys}")
    every = {key for each in excluded for key in each}
    alone = [key for key in every if len(keys) > 1 and all(key in each for each in excluded)]
    errors += [f"{key} alone would do in place of {keys}" for key in alone]
    for each in blockers:
        if each.code != "NO_CAPACITY":
            continue
        others = [key for key in keys if key != (each.code, each.kind)]
        left = [
            row for row in world.nodes if not any(key in world.blockers_of(row) for key in others)
        ]
        most = max((row.free.get(each.kind, 0) for row in left), default=0)
        if (
            each.available != max(0, most)
            or each.requested != dict(world.request.demand)[each.kind]
        ):
            errors.append(f"{each}: nodes have {most} at most")
    return errors


def _verify_changes(
    state: State, request: Allocate, changes: tuple[Change, ...], move: Move | None
) -> list[str]:
    """The changes must let the request start, and be minimal."""
    errors = []
    world = World(state, request, move)
    for change in changes:
        world.apply(change)
    if not world.fits():
        errors.append(f"{changes} do not let it start")
    for reduced in changes:
        world = World(state, request, move)
        for change in changes:
            world.apply(change, less=1 if change is reduced else 0)
        if world.fits():
            errors.append(f"{reduced} is larger than necessary")
    return errors
