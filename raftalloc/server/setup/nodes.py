"""Static nodes and providers."""

from collections.abc import Iterable, Mapping
from typing import Any, Final

from raftalloc.api.node_values import to_layer
from raftalloc.api.pooled_providers import describe_pooling
from raftalloc.api.v1 import fleet_pb2, pools_pb2
from raftalloc.api.v1.fleet_pb2 import RegisterNodeRequest
from raftalloc.api.v1.simulation_pb2 import WhatIfStep
from raftalloc.client.client import Client
from raftalloc.config import Config
from raftalloc.core.model import quantities
from raftalloc.core.model.accounting.pricing import price_class
from raftalloc.core.model.cluster import access
from raftalloc.core.model.commands import Command
from raftalloc.core.model.fleet import node_layers
from raftalloc.core.model.fleet.node_assignments import UNPLACED
from raftalloc.core.model.fleet.pools import POOL_ATTRIBUTE
from raftalloc.core.model.quantities import GPU
from raftalloc.core.model.resources.custom_kinds import has_open_scope
from raftalloc.errors import InvalidRequest
from raftalloc.server.convert.requests import parse_register_node
from raftalloc.server.setup.handler import (
    Context,
    Entries,
    Entry,
    PerObjectHandler,
    without_empty,
)
from raftalloc.values.quantities import parse_limits, vector_to_whole_units

_GPU_MODEL: Final = "generic"
_LABELS: Final = ("attributes", "taints", "soft_taints")
_POOL_KEY: Final = f"attributes.{POOL_ATTRIBUTE}"


class NodeHandler(PerObjectHandler[RegisterNodeRequest]):
    """Replaces a node's settings, and keeps the values that discovery reports."""

    permission = access.REGISTER_NODES

    def __init__(self, section: str) -> None:
        self.section, self._is_provider = section, section == "providers"
        self._listed: dict[str, fleet_pb2.Node] = {}

    def parse(self, config: Config) -> Entries[RegisterNodeRequest]:
        entries = {}
        nodes = config.setup["nodes"].settings if "nodes" in config.setup else {}
        for section in config.setup[self.section].children():
            if self._is_provider and section.name in nodes:
                raise section.error("", "is also the name of a node", "rename one of them")
            with section.locate_errors("capacity", ".", "node_id"):
                request = parse_node(section.name, section.settings, provider=self._is_provider)
            entries[section.name] = Entry(node_settings(request), request, section)
        return entries

    async def read(self, client: Client) -> Entries[RegisterNodeRequest]:
        self._listed = {node.node_id: node async for node in client.fleet.list_all_nodes()}
        elastic = set() if self._is_provider else await _elastic_node_ids(client)
        entries = {}
        for name, node in self._listed.items():
            if node.provider == self._is_provider and name != UNPLACED:
                request = _from_layer(node, to_layer(node))
                settings = node_settings(request) | without_empty(heartbeats=not node.static)
                is_declared = node.static and name not in elastic and not _discovered(node)
                entries[name] = Entry(settings, request, is_declared=is_declared)
        return entries

    def resolve(
        self, wanted: Entries[RegisterNodeRequest], context: Context
    ) -> Entries[RegisterNodeRequest]:
        if self._is_provider:
            offered = {
                name: set(node.capacity) for name, node in self._listed.items() if node.provider
            }
            for name, entry in wanted.items():
                new_kinds = set(entry.request.capacity) - offered.get(name, set())
                offered[name] = set(entry.request.capacity)
                context.notes.extend(describe_pooling(name, new_kinds, offered))
        for name, entry in wanted.items():
            if node := self._listed.get(name):
                wanted[name] = _combine(entry, node, context.notes)
        return super().resolve(wanted, context)

    def commands(self, requests: list[RegisterNodeRequest]) -> Iterable[Command]:
        for request in requests:
            if request.HasField("merge"):
                node = self._listed[request.node_id]
                request = _from_layer(node, _discovered(node) | to_layer(request))
            yield parse_register_node(request)

    async def write(self, request: RegisterNodeRequest, client: Client) -> None:
        node = (await client.fleet.register_node(request)).node
        pool = request.attributes.get(POOL_ATTRIBUTE)
        # Registration cannot take a node out of the pool that it was moved to.
        if pool not in (None, node.attributes.get(POOL_ATTRIBUTE, "")):
            await client.pools.move_nodes(
                pools_pb2.MoveNodesRequest(node_ids=[node.node_id], pool=pool)
            )

    def simulate(self, request: RegisterNodeRequest, /) -> WhatIfStep | None:
        node = self._listed.get(request.node_id)
        if node is None:
            return None
        old = _from_layer(node, to_layer(node))
        new = _from_layer(node, _discovered(node) | to_layer(request))
        labels = {price_class(each.attributes.items(), each.devices) for each in (old, new)}
        return WhatIfStep(register_node=request) if len(labels) > 1 else None

    async def delete(self, request: RegisterNodeRequest, client: Client) -> None:
        await client.fleet.remove_node(fleet_pb2.RemoveNodeRequest(node_id=request.node_id))


def parse_node(
    name: str, table: Mapping[str, Any], *, provider: bool = False
) -> RegisterNodeRequest:
    """Convert the table of a node, a provider or a pool's template. Raises InvalidRequest."""
    settings = dict(table)
    labels = {key: settings.pop(key, {}) for key in _LABELS}
    request = RegisterNodeRequest(node_id=name, provider=provider, static=True, **labels)
    models = [] if provider else settings.pop("gpu_model", [])
    request.capacity.update(parse_limits(settings, field="capacity"))
    for kind in request.capacity:
        is_misplaced = (quantities.kind_scope(kind) == quantities.PROVIDER) != provider
        if is_misplaced and not has_open_scope(kind):
            owner = "node" if provider else "provider"
            raise InvalidRequest(kind, f"is a {owner} resource", f"declare it under {owner}s")
    gpus, rest = divmod(request.capacity.get(GPU, 0), quantities.DEVICE_UNITS)
    if rest or gpus > quantities.DEVICES_PER_NODE_MAX or (models and not gpus):
        remedy = f"use 1 to {quantities.DEVICES_PER_NODE_MAX}"
        raise InvalidRequest(GPU, "must be the number of GPUs", remedy)
    if len(models) not in (0, 1, gpus):
        raise InvalidRequest("gpu_model", f"has {len(models)} models", f"give one, or all {gpus}")
    request.devices.extend(models if models[1:] else (models or [_GPU_MODEL]) * gpus)
    parse_register_node(request)
    return request


def node_settings(request: RegisterNodeRequest) -> dict[str, Any]:
    """Return the table that `parse_node` converts to the same node."""
    node = parse_register_node(request)
    models = list(request.devices)
    model = models[0] if len(set(models)) == 1 else models
    return vector_to_whole_units(dict(node.capacity)) | without_empty(
        gpu_model=model != _GPU_MODEL and model,
        attributes=dict(pair for pair in node.attributes if pair != (POOL_ATTRIBUTE, "")),
        taints=dict(node.taints),
        soft_taints=dict(node.soft_taints),
    )


def _combine(
    entry: Entry[RegisterNodeRequest], node: fleet_pb2.Node, notes: list[str]
) -> Entry[RegisterNodeRequest]:
    """Add to a declared node what the file does not govern: discovered values, and a move."""
    if node.provider != entry.request.provider:
        problem = f"is the name of a {'provider' if node.provider else 'node'} in the cluster"
        raise entry.error("", problem, "rename it, or run `raftalloc node remove` first")
    request = entry.request
    pool = node.attributes.get(POOL_ATTRIBUTE, "")
    if node.moved and pool and POOL_ATTRIBUTE not in request.attributes:
        request.attributes[POOL_ATTRIBUTE] = pool
        notes.append(
            f'{node.node_id} stays in pool {pool}, to which it was moved; to undo that, set {_POOL_KEY} to ""'
        )
    declared = to_layer(request)
    combined = _from_layer(node, _discovered(node) | declared)
    if not node.HasField("discovered"):
        return Entry(node_settings(combined), combined, entry.source)
    request.merge.source = fleet_pb2.NodeMerge.SOURCE_OPERATOR
    request.merge.unset.extend(key for key in node.overrides if key not in declared)
    return Entry(node_settings(combined), request, entry.source)


def _discovered(node: fleet_pb2.Node) -> dict[str, str]:
    if node.HasField("discovered"):
        return to_layer(node.discovered)
    return node_layers.infer_report(to_layer(node))


def _from_layer(node: fleet_pb2.Node, values: Mapping[str, str]) -> RegisterNodeRequest:
    built = node_layers.build_node(node.node_id, values, provider=node.provider)
    maps: dict[str, Any] = {key: dict(getattr(built, key)) for key in ("capacity", *_LABELS)}
    return RegisterNodeRequest(
        node_id=node.node_id, provider=node.provider, static=True, devices=built.devices, **maps
    )


async def _elastic_node_ids(client: Client) -> set[str]:
    specs = [each.spec for each in (await client.pools.list_pools()).pools]
    requests = (
        pools_pb2.GetPoolRequest(name=each.name) for each in specs if each.HasField("elastic")
    )
    return {
        node.node_id for each in requests for node in (await client.pools.get_pool(each)).managed
    }
