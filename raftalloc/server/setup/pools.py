"""Pool definitions. A node joins a pool through its `pool` attribute."""

from collections.abc import Iterable

from raftalloc.api.v1 import fleet_pb2, pools_pb2
from raftalloc.api.v1.pools_pb2 import SetPoolRequest
from raftalloc.client.client import Client
from raftalloc.client.model.pools import PoolChange
from raftalloc.client.model.requests import Policy
from raftalloc.config import Config
from raftalloc.config.source import Section
from raftalloc.core.model.cluster import access
from raftalloc.core.model.commands import POLICY_NAMES, Command
from raftalloc.core.model.quotas.quota_spec import ANY_VERSION
from raftalloc.errors import InvalidRequest
from raftalloc.server.convert.pools import parse_set_pool
from raftalloc.server.setup.handler import (
    Context,
    Entries,
    Entry,
    PerObjectHandler,
    without_empty,
)
from raftalloc.server.setup.nodes import node_settings, parse_node
from raftalloc.values.keywords import parse_enum
from raftalloc.values.times import format_exact_duration


class PoolHandler(PerObjectHandler[SetPoolRequest]):
    """Replaces each pool that the file names."""

    section = "pools"
    permission = access.MANAGE_POOLS
    needs = ("quotas",)

    def parse(self, config: Config) -> Entries[SetPoolRequest]:
        return {each.name: _parse(each) for each in config.setup[self.section].children()}

    async def read(self, client: Client) -> Entries[SetPoolRequest]:
        pools = (await client.pools.list_pools()).pools
        return {each.spec.name: _entry(each.spec) for each in pools if each.version}

    def resolve(self, wanted: Entries[SetPoolRequest], context: Context) -> Entries[SetPoolRequest]:
        context.notes += [
            f"pool {name} is dedicated to {quota}, which is not a quota yet"
            for name, entry in wanted.items()
            for quota in entry.request.spec.dedicated_to
            if quota not in context.result["quotas"]
        ]
        return super().resolve(wanted, context)

    def commands(self, requests: list[SetPoolRequest]) -> Iterable[Command]:
        return map(parse_set_pool, requests)

    async def write(self, request: SetPoolRequest, client: Client) -> None:
        await client.pools.set_pool(request)

    async def delete(self, request: SetPoolRequest, client: Client) -> None:
        await client.pools.delete_pool(pools_pb2.DeletePoolRequest(name=request.spec.name))


def _parse(section: Section) -> Entry[SetPoolRequest]:
    settings = dict(section.settings)
    if "template" in settings:
        with section.child("template").locate_errors("capacity", "."):
            node = parse_node(section.name, settings.pop("template"))
            if node.taints or node.soft_taints:
                raise InvalidRequest("", "cannot have taints", "dedicate the pool instead")
        settings |= {
            "capacity": node.capacity,
            "devices": list(node.devices),
            "attributes": node.attributes,
        }
    with section.locate_errors("name"):
        settings["policy"] = parse_enum(
            Policy, settings.get("policy", Policy.DEFAULT), field="policy"
        )
        return _entry(PoolChange(**settings).apply(pools_pb2.PoolSpec(name=section.name)), section)


def _entry(spec: pools_pb2.PoolSpec, source: Section | None = None) -> Entry[SetPoolRequest]:
    request = SetPoolRequest(spec=spec, version=ANY_VERSION)
    pool = parse_set_pool(request)
    settings = without_empty(
        policy=POLICY_NAMES.get(pool.policy), dedicated_to=sorted(pool.dedicated_to)
    )
    if pool.capacity:
        node = fleet_pb2.RegisterNodeRequest(
            node_id=pool.name,
            capacity=dict(pool.capacity),
            devices=pool.devices,
            attributes=dict(pool.attributes),
        )
        settings |= {
            "template": node_settings(node),
            "min_nodes": pool.min_nodes,
            "max_nodes": pool.max_nodes,
            "cooldown": format_exact_duration(pool.cooldown_ms),
            "startup_timeout": format_exact_duration(pool.startup_ms),
            **without_empty(preference=pool.preference, consolidate=pool.consolidate),
        }
    return Entry(settings, request, source)
