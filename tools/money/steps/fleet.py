"""Steps that relabel, drain, lose, remove and regroup nodes."""

from typing import TYPE_CHECKING

from raftalloc.api.v1 import fleet_pb2, pools_pb2
from tools.money.ledger import HOUR_MS, UNIT
from tools.money.scenario import AGENT_TYPES

if TYPE_CHECKING:
    from tools.money.scenario import Scenario

NODES = {"n1": "spot", "n2": "spot", "n3": "dear", "n4": "plain"}
"""The first class of each node. `plain` never has a price of its own."""
POOL = "pool"


def _pick_node(scenario: Scenario) -> str:
    """Return a node, which mostly has work or a reservation."""
    used = {each.node_id for each in (*scenario.live, *scenario.reservations)}
    return scenario.rng.choice(sorted(used & NODES.keys()) * 3 + list(NODES))


async def register(
    scenario: Scenario, node_id: str, node_class: str, *, is_static: bool = True
) -> None:
    request = fleet_pb2.RegisterNodeRequest(
        node_id=node_id,
        capacity={"cpu": 32 * UNIT},
        devices=["a100"] * 4,
        attributes={"class": node_class},
        static=is_static,
    )
    if await scenario.send("Fleet/RegisterNode", request):
        scenario.classes[node_id] = node_class
    await scenario.observe()


async def relabel(scenario: Scenario) -> None:
    await register(scenario, _pick_node(scenario), scenario.rng.choice(list(NODES.values())))


async def remove(scenario: Scenario) -> None:
    """Remove a node, and register it again after a while, perhaps in another class."""
    node_id = _pick_node(scenario)
    request = fleet_pb2.RemoveNodeRequest(node_id=node_id, force=True)
    await scenario.submit("Fleet/RemoveNode", request)
    await scenario.advance_to(scenario.pick_later_time())
    await register(scenario, node_id, scenario.rng.choice(list(NODES.values())))


async def lose_and_recover(scenario: Scenario) -> None:
    """Let a node miss its heartbeats for a while."""
    node_id = _pick_node(scenario)
    await register(scenario, node_id, scenario.classes[node_id], is_static=False)
    await scenario.advance_to(scenario.pick_later_time())
    await scenario.submit("Fleet/Heartbeat", fleet_pb2.HeartbeatRequest(node_ids=[node_id]))
    await register(scenario, node_id, scenario.classes[node_id])


async def _close(
    scenario: Scenario, name: str, request: fleet_pb2.CordonRequest | fleet_pb2.DrainRequest
) -> None:
    if len(scenario.closed_nodes) > 1:
        await uncordon(scenario)
    if await scenario.submit(name, request):
        scenario.closed_nodes.append(request.node_id)


async def cordon(scenario: Scenario) -> None:
    await _close(scenario, "Fleet/Cordon", fleet_pb2.CordonRequest(node_id=_pick_node(scenario)))


async def drain(scenario: Scenario) -> None:
    """Drain a node now, with or without a deadline, or book maintenance."""
    rng = scenario.rng
    request = fleet_pb2.DrainRequest(node_id=_pick_node(scenario))
    if rng.happens(0.25):
        request.start_ms, request.duration_ms = scenario.pick_later_time(), 2 * HOUR_MS
    elif rng.happens(0.7):
        request.deadline_ms = scenario.pick_later_time()
    await _close(scenario, "Fleet/Drain", request)


async def uncordon(scenario: Scenario) -> None:
    if scenario.closed_nodes:
        request = fleet_pb2.UncordonRequest(node_id=scenario.closed_nodes.pop(0))
        await scenario.submit("Fleet/Uncordon", request)


async def set_pool(scenario: Scenario) -> None:
    spec = pools_pb2.PoolSpec(name=POOL, dedicated_to=[scenario.rng.choice(AGENT_TYPES)])
    await scenario.submit("Pools/SetPool", pools_pb2.SetPoolRequest(spec=spec, version=-1))


async def move_node(scenario: Scenario) -> None:
    await set_pool(scenario)
    request = pools_pb2.MoveNodesRequest(
        node_ids=[_pick_node(scenario)],
        pool=POOL,
        running=scenario.rng.choice(pools_pb2.MoveNodesRequest.Running.values()),
    )
    await scenario.submit("Pools/MoveNodes", request)


async def delete_pool(scenario: Scenario) -> None:
    await set_pool(scenario)
    await scenario.submit("Pools/MoveNodes", pools_pb2.MoveNodesRequest(node_ids=list(NODES)))
    await scenario.submit("Pools/DeletePool", pools_pb2.DeletePoolRequest(name=POOL))
