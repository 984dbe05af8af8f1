"""Discovery keeps an operator's settings, on every rules version and on older servers."""

from dataclasses import replace
from itertools import permutations

import pytest

from raftalloc.agent.machine import Machine
from raftalloc.agent.node import NodeAgent
from raftalloc.agent.registration import build_report, find_node, merge_locally
from raftalloc.api.v1 import pools_pb2
from raftalloc.api.v1.fleet_pb2 import NodeMerge, RegisterNodeRequest
from raftalloc.client.client import Client
from raftalloc.errors import Forbidden, InvalidRequest, Rejected
from raftalloc.server.embedded import open_embedded
from tests.server.auth.support import run as run_on_replica

MACHINE = Machine(
    "box",
    {"cpu": 8000, "memory": 4096, "disk": 9000},
    ("T4", "T4"),
    {"hostname": "box", "kernel": "6.1", "disk.type": "hdd", "gpu.indices": "0,1"},
)


def agent_report(machine=MACHINE, **options):
    return build_report(machine, NodeMerge.SOURCE_AGENT, **options)


def program_report(machine=MACHINE, **options):
    return build_report(machine, NodeMerge.SOURCE_PROGRAM, **options)


def operator_update(unset=(), **values):
    merge = NodeMerge(source=NodeMerge.SOURCE_OPERATOR, unset=unset)
    return RegisterNodeRequest(node_id="box", merge=merge, **values)


async def register(client, *updates, node_id="box"):
    """Send the updates in order, and return the resulting node."""
    for update in updates:
        request = RegisterNodeRequest()
        request.CopyFrom(update)
        request.node_id = node_id
        response = await client.fleet.register_node(request)
    return response.node


@pytest.mark.slow
def test_settings_survive_every_order_and_a_restart(run, tmp_path):
    updates = [
        agent_report(capacity={"cpu": 1000, "disk": 0, "gpu": 0}, attributes={"pool": "secure"}),
        operator_update(
            capacity={"memory": 8192},
            attributes={"zone": "eu", "disk.type": "ssd"},
            taints={"audit": "yes"},
            static=True,
        ),
        program_report(),
    ]

    def check(node):
        assert node.capacity == {"cpu": 1000, "memory": 8192}
        assert node.attributes == MACHINE.attributes | {
            "pool": "secure",
            "zone": "eu",
            "disk.type": "ssd",
        }
        assert (node.taints, node.devices, node.static) == ({"audit": "yes"}, [], True)

    async def scenario():
        for orders in (permutations(updates), [(program_report(), agent_report())] * 6):
            replica = await open_embedded(tmp_path)
            try:
                client = Client(transport=replica.transport)
                for number, order in enumerate(orders):
                    check(await register(client, *order, node_id=f"n{number}"))
                await client.admin.snapshot()
            finally:
                await replica.close()

    run(scenario())


def test_running_agent_updates_only_discovered_values(caplog):
    async def scenario(harness):
        machines = [MACHINE, replace(MACHINE, capacity={"cpu": 4000, "memory": 2048})]
        agent = NodeAgent(harness.admin, discover_machine=lambda: machines.pop(0))
        await agent.register()
        await register(harness.admin, operator_update(capacity={"cpu": 1000}))
        await agent.register()
        node = await find_node(harness.admin, "box")
        assert node.capacity == {"cpu": 1000, "memory": 2048, "gpu": 2000}
        assert not node.static
        assert "keeps its earlier capacity.cpu;" in caplog.text

    run_on_replica(scenario)


def test_restarted_agent_drops_a_failed_gpu_but_a_program_does_not():
    attributes = MACHINE.attributes | {"gpu.indices": "1", "kernel": "6.2"}
    smaller = replace(MACHINE, devices=("T4",), attributes=attributes)

    async def scenario(harness):
        node = await register(harness.admin, agent_report(), program_report(smaller))
        assert len(node.devices) == 2
        node = await register(harness.admin, agent_report(smaller))
        assert (len(node.devices), node.attributes) == (1, attributes)

    run_on_replica(scenario)


def test_plain_registration_replaces_and_survives_discovery():
    async def scenario(harness):
        plain = RegisterNodeRequest(capacity={"cpu": 500}, static=True)
        node = await register(harness.admin, agent_report(attributes={"zone": "eu"}), plain)
        assert (node.capacity, node.attributes) == ({"cpu": 500}, {})
        node = await register(harness.admin, agent_report())
        assert (node.capacity["cpu"], node.attributes, node.static) == (
            500,
            MACHINE.attributes,
            True,
        )

    run_on_replica(scenario)


def test_operator_overrides_agent_options_until_unset():
    async def scenario(harness):
        update, report = operator_update(capacity={"cpu": 2000}), agent_report(capacity={"cpu": 1})
        node = await register(harness.admin, report, update, report)
        assert (node.capacity["cpu"], node.overrides) == (2000, ["capacity.cpu"])
        node = await register(harness.admin, operator_update(unset=["capacity.cpu"]))
        assert (node.capacity["cpu"], node.overrides) == (8000, [])

    run_on_replica(scenario)


def test_node_of_an_older_agent_keeps_its_overrides_and_follows_the_machine():
    async def scenario(harness):
        plain = merge_locally(agent_report(capacity={"cpu": 1000}, attributes={"pool": "secure"}))
        larger = replace(MACHINE, capacity={"cpu": 16_000, "memory": 8192})
        node = await register(harness.admin, plain, agent_report(), agent_report(larger))
        assert node.capacity == {"cpu": 1000, "memory": 8192, "gpu": 2000}
        assert node.overrides == ["attributes.pool", "capacity.cpu"]

    run_on_replica(scenario)


def test_pool_scoped_caller_cannot_move_a_node_between_pools():
    async def scenario(harness):
        client = await harness.as_principal("host", "node", pool="secure")
        await register(client, agent_report(attributes={"pool": "secure"}))
        node = await register(client, program_report())
        assert node.attributes["pool"] == "secure"
        await harness.add_node("outside")
        for node_id, update in (
            ("box", agent_report(attributes={"pool": "other"})),
            ("box", operator_update(unset=["attributes.pool"])),
            ("new", agent_report()),
            ("outside", agent_report(attributes={"pool": "secure"})),
        ):
            with pytest.raises(Forbidden):
                await register(client, update, node_id=node_id)
        move = pools_pb2.MoveNodesRequest(node_ids=["outside"], pool="secure")
        await harness.admin.pools.move_nodes(move)
        node = await register(client, agent_report(), node_id="outside")
        assert node.attributes["pool"] == "secure"

    run_on_replica(scenario)


def test_invalid_merge_names_the_field():
    async def scenario(harness):
        for field, update in (
            ("merge.source", RegisterNodeRequest(merge={})),
            ("merge.unset", operator_update(unset=["cpu"])),
            (
                "merge.unset",
                RegisterNodeRequest(merge={"source": "SOURCE_AGENT", "unset": ["static"]}),
            ),
            (
                "merge.replaced",
                RegisterNodeRequest(merge={"source": "SOURCE_OPERATOR", "replaced": ["x"]}),
            ),
            ("capacity", operator_update(capacity={"cpu": 0})),
            ("capacity.cpu", agent_report(replace(MACHINE, capacity={"cpu": -1}))),
            ("capacity.gpu", agent_report(capacity={"gpu": 1000})),
            ("devices[0]", operator_update(devices=["a\nb"])),
        ):
            with pytest.raises(InvalidRequest) as raised:
                await register(harness.admin, update)
            assert raised.value.field == field
        reports = [
            agent_report(attributes={f"{prefix}{n}": "" for n in range(40)}) for prefix in "ab"
        ]
        with pytest.raises(Rejected, match="64"):
            await register(harness.admin, *reports)

    run_on_replica(scenario)
