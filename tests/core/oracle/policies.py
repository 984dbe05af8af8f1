"""Reference implementation of the policies in docs/concepts/placement.md.

The core's vectorized scorers must rank the nodes of any state in the same order.
"""

import math
from collections.abc import Sequence
from fractions import Fraction
from typing import TYPE_CHECKING

from raftalloc.core.model import commands

if TYPE_CHECKING:
    from tests.core.oracle.reference import Request, World

DEVICE = 1000
STRANDING_WEIGHT = 3
LAST_RESORT = 1 << 80
"""Added to the cost of a GPU node for work without a GPU."""


Moments = Sequence[int | None]


def costs(
    world: World, request: Request, node_ids: list[str], at: Moments = (None,)
) -> dict[str, int]:
    """Return each node's cost. The lowest wins, and ties go to the first node."""
    seen = WindowView(world, at)
    found = _costs(seen, request, node_ids)
    is_best_fit = request.policy == commands.BEST_FIT and not request.terms.scorers
    if is_best_fit and "gpu" not in dict(request.on_node()):
        for node_id in node_ids:
            found[node_id] += LAST_RESORT * bool(world.rows[node_id].capacity.get("gpu"))
    return found


class WindowView:
    """A view of the lowest free capacity over several times."""

    def __init__(self, world: World, at: Moments) -> None:
        self.world, self.at = world, at
        self.rows, self.weights, self.workload = world.rows, world.weights, world.workload

    def free(self, node_id: str, kind: str) -> int:
        return min(self.world.free(node_id, kind, at_ms) for at_ms in self.at)

    def devices_free(self, node_id: str) -> list[int]:
        return least([self.world.devices_free(node_id, at_ms) for at_ms in self.at])

    def score(self, node_id: str, *, busy: bool = False) -> int:
        return self.world.score(node_id, self.at, busy=busy)

    def charged(self, kind: str) -> int:
        return self.world.charged("root", kind)

    def known_kinds(self) -> list[str]:
        return self.world.known_kinds()

    def is_cluster_wide(self, kind: str) -> bool:
        return self.world.is_cluster_wide(kind)


def least(each: list[list[int]]) -> list[int]:
    return [min(units) for units in zip(*each, strict=True)]


def _costs(world: WindowView, request: Request, node_ids: list[str]) -> dict[str, int]:
    if not request.terms.scorers:
        return {node_id: cost_of(world, request, request.policy, node_id) for node_id in node_ids}
    total = dict.fromkeys(node_ids, 0)
    for name, weight in request.terms.scorers:
        policy = commands.POLICY_NUMBERS[name]
        each = {node_id: cost_of(world, request, policy, node_id) for node_id in node_ids}
        for node_id, cost in normalized(each).items():
            total[node_id] += weight * cost
    return total


def normalized(each: dict[str, int]) -> dict[str, int]:
    """Scale costs to the range 0 to 2^20, using their upper 42 bits."""
    least = min(each.values())
    most = max(each.values()) - least
    shift = max(0, most.bit_length() - 42)
    return {
        key: (((cost - least) >> shift) << 20) // (most >> shift) if most else 0
        for key, cost in each.items()
    }


def cost_of(world: WindowView, request: Request, policy: int, node_id: str) -> int:
    match policy:
        case commands.BEST_FIT:
            return world.score(node_id)
        case commands.WORST_FIT:
            return -world.score(node_id, busy=True)
        case commands.FIRST_FIT:
            return 0
        case commands.SPREAD:
            return max(shares(world, request, node_id, busy=True))
        case commands.BALANCED:
            return mean_deviation(shares(world, request, node_id))
        case commands.FGD:
            return -score_of_gain(-added_fragments(world, request, node_id))
        case _:
            return waste(world, request, node_id)


def kinds_of(world: WindowView, node_id: str) -> dict[str, int]:
    return {kind: amount for kind, amount in world.rows[node_id].capacity.items() if amount}


def shares(world: WindowView, request: Request, node_id: str, *, busy: bool = False) -> list[int]:
    """Return each kind's utilization after placement, in 2^-20. `busy` adds measured load."""
    requested, found = dict(request.on_node()), []
    for kind, capacity in kinds_of(world, node_id).items():
        used = capacity - world.free(node_id, kind) + requested.get(kind, 0)
        used += world.world.extra_load(node_id, kind) if busy else 0
        if capacity >= 1 << 41:
            used, capacity = used >> 9, capacity >> 9
        found.append((min(used, capacity * (2 if busy else 1)) << 20) // capacity)
    return found


def mean_deviation(each: list[int]) -> int:
    """Return the mean absolute deviation, in 2^-30."""
    mean = Fraction(sum(each), len(each))
    return math.floor(sum(abs(share - mean) for share in each) * 1024 / len(each))


def fragments(world: WindowView, free: dict[str, int], devices: list[int]) -> int:
    """Return the GPU units that typical demands cannot use, averaged by frequency, in 2^-20."""
    devices = [max(0, units) for units in devices]
    shapes, found = world.workload, 0
    for shape in shapes:
        frequency = (shape.count << 20) // sum(other.count for other in shapes)
        rest = dict(shape.demand)
        gpu = rest.pop("gpu", 0)
        each, number = (gpu, 1) if gpu < DEVICE else (DEVICE, gpu // DEVICE)
        holds = gpu and sum(1 for units in devices if units >= each) >= number
        holds = holds and all(
            free.get(kind, 0) >= amount
            for kind, amount in rest.items()
            if not kind.startswith(("db_connections", "query_capacity", "api_quota"))
        )
        found += frequency * sum(units for units in devices if not holds or units < each)
    return found


def left_after(world: WindowView, request: Request, node_id: str) -> dict[str, int]:
    free = {kind: world.free(node_id, kind) for kind in world.known_kinds()}
    for kind, amount in request.on_node():
        free[kind] -= amount
    return free


def options(
    world: World, request: Request, node_id: str, at: Moments = (None,)
) -> list[tuple[int, int, int]]:
    return _options(WindowView(world, at), request, node_id)


def _options(world: WindowView, request: Request, node_id: str) -> list[tuple[int, int, int]]:
    """Return (fragmentation, free units, device) for each device that fits a fraction."""
    models = world.rows[node_id].event.devices
    devices, after = world.devices_free(node_id), left_after(world, request, node_id)
    gpu, found = dict(request.demand)["gpu"], []
    for device, units in enumerate(devices):
        if units >= gpu and (not request.models or models[device] in request.models):
            then = [*devices[:device], units - gpu, *devices[device + 1 :]]
            found.append((fragments(world, after, then), units, device))
    return sorted(found)


def fragments_after(world: WindowView, request: Request, node_id: str) -> tuple[int, int]:
    """Return the resulting fragmentation, and the free units of the chosen device."""
    gpu, after = dict(request.demand).get("gpu", 0), left_after(world, request, node_id)
    if 0 < gpu < DEVICE:
        left, level, _ = _options(world, request, node_id)[0]
        return left, level
    devices, models = world.devices_free(node_id), world.rows[node_id].event.devices
    whole = [
        d
        for d, units in enumerate(devices)
        if units == DEVICE and (not request.models or models[d] in request.models)
    ]
    for device in whole[: gpu // DEVICE]:
        devices[device] = 0
    return fragments(world, after, devices), 0


def added_fragments(world: WindowView, request: Request, node_id: str) -> int:
    free = {kind: world.free(node_id, kind) for kind in world.known_kinds()}
    now = fragments(world, free, world.devices_free(node_id))
    return fragments_after(world, request, node_id)[0] - now


def score_of_gain(gain: int) -> int:
    """Return 100 times the sigmoid of a gain in devices, rounded down."""
    gain >>= 10
    return sum(
        1
        for score in range(1, 100)
        if gain >= (1 if score > 50 else -1) * step(max(score, 100 - score))
    )


def step(score: int) -> int:
    return math.ceil(1000 * math.log(score / (100 - score)) * 1024) if score != 50 else 0


def waste(world: WindowView, request: Request, node_id: str) -> int:
    _, level = fragments_after(world, request, node_id)
    weight = world.weights.get("gpu", 0) >> 8
    fragmented = (added_fragments(world, request, node_id) >> 10) * weight >> 10
    free = {kind: world.free(node_id, kind) for kind in world.known_kinds()}
    after = left_after(world, request, node_id)
    more = stranded(world, after) - stranded(world, free)
    nodes = sum(1 for row in world.rows.values() if not row.event.provider)
    grain = (1 << 40) // (128 * nodes)
    return ((fragmented + STRANDING_WEIGHT * more) // grain << 10) + level


def mix(world: WindowView) -> dict[str, int]:
    """Return the proportions of the kinds in use, or of an idle fleet. The largest is 2^20."""
    on_nodes = [kind for kind in world.known_kinds() if not world.is_cluster_wide(kind)]
    taken = {kind: world.weights.get(kind, 0) * world.charged(kind) for kind in on_nodes}
    if not any(taken.values()):
        taken = {
            kind: world.weights.get(kind, 0)
            * sum(row.capacity.get(kind, 0) for row in world.rows.values())
            for kind in on_nodes
        }
    most = max(taken.values(), default=0)
    return {kind: max(1, (amount << 20) // most) for kind, amount in taken.items() if amount}


def stranded(world: WindowView, free: dict[str, int]) -> int:
    """Return the capacity left after filling a node with the mix, in 2^-40 of the fleet."""
    wanted = mix(world)
    if not wanted:
        return 0
    left = {kind: min((max(0, free[kind]) * world.weights[kind]) >> 8, 1 << 41) for kind in wanted}
    fits = min((left[kind] << 20) // part for kind, part in wanted.items())
    return sum(left[kind] - (fits * part >> 20) for kind, part in wanted.items())


def best_provider(free: dict[str, int], policy: int) -> str:
    if policy == commands.FIRST_FIT:
        return next(iter(free))
    if policy in (commands.WORST_FIT, commands.SPREAD):
        return max(free, key=free.__getitem__)
    return min(free, key=free.__getitem__)
