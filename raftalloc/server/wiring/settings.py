"""Convert the queue settings, quotas and nodes of a configuration file to API requests.

`bootstrap` proposes them for a new cluster, and `apply_settings` sends them to a running one. The
builders raise ConfigError with the file and line.
"""

from __future__ import annotations

import logging
from datetime import timedelta
from decimal import Decimal
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import fleet_pb2, queue_pb2, quotas_pb2, throttle_pb2
from raftalloc.client.model.queue import build_set_queue_request
from raftalloc.client.model.quotas import parse_quota_node
from raftalloc.client.model.rate_limits import build_set_rate_limit_request
from raftalloc.client.stubs.quotas import check_subtypes
from raftalloc.config.quotas import check_parents
from raftalloc.core.model import quantities
from raftalloc.errors import InvalidRequest, Rejected
from raftalloc.server.convert import quotas, requests
from raftalloc.server.convert.throttle_requests import api_limit_names
from raftalloc.values.quantities import parse_limits

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.client.client import Client
    from raftalloc.config import Config
    from raftalloc.config.source import Section

NODES_MAX: Final = 1_000
"""Maximum nodes and providers in a file. A new cluster registers them in one log entry."""
_GPU_MODEL: Final = "generic"
_log = logging.getLogger(__name__)


async def apply_settings(client: Client, config: Config) -> None:
    """Apply what the file sets and keep the rest. Nothing is sent unless the whole file is valid."""
    quota_tree, nodes = quotas_request(config), node_requests(config)
    if config.queue_keys:
        await client.queue.set_queue(_queue_request(config))
    if quota_tree.nodes:
        await client.quotas.apply_quotas(quota_tree)
    for node in nodes:
        await client.fleet.register_node(node)
    for request in limit_requests(config, nodes):
        await _update_request_rate(client, request.limit, enabled=config.throttling)
    for warning in await check_subtypes(client.usage, quota_tree.nodes):
        _log.warning("%s", warning)


def quota_defaults(config: Config) -> quotas_pb2.Allowance:
    """Return the settings in `policies.quotas`."""
    empty = quotas_pb2.Allowance()
    return _parse_quota(config.quota_defaults, empty).allowance if config.quota_defaults else empty


def quotas_request(config: Config) -> quotas_pb2.ApplyQuotasRequest:
    """Build the quota tree, which may be empty."""
    if len(config.quotas) > quotas.NODES_MAX:
        problem = f"too many quotas ({len(config.quotas)})"
        raise config.quotas[-1].error("", problem, f"define at most {quotas.NODES_MAX}")
    defaults = quota_defaults(config)
    nodes = [_parse_quota(section, defaults) for section in config.quotas]
    check_parents(config.quotas, {})
    return quotas_pb2.ApplyQuotasRequest(nodes=nodes)


def node_requests(config: Config) -> list[fleet_pb2.RegisterNodeRequest]:
    """Build the registrations of the nodes and providers."""
    nodes: dict[str, fleet_pb2.RegisterNodeRequest] = {}
    for section in config.nodes:
        if len(nodes) == NODES_MAX:
            remedy = f"declare at most {NODES_MAX}, and register the rest through the API"
            raise section.error("", "too many nodes and providers", remedy)
        if section.name in nodes:
            raise section.error("", "is also the name of a node", "rename one of them")
        with section.locate_errors("capacity", ".", "node_id"):
            nodes[section.name] = _parse_node(section)
    return list(nodes.values())


def limit_requests(
    config: Config, nodes: Iterable[fleet_pb2.RegisterNodeRequest]
) -> list[throttle_pb2.SetLimitRequest]:
    """Build a limit of `api_rate_limit` for each API that `nodes` provide."""
    rate = config.api_rate_limit
    names = dict.fromkeys(name for node in nodes for name in api_limit_names(node))
    return [build_set_rate_limit_request(name, requests=rate) for name in names if rate]


def _queue_request(config: Config) -> queue_pb2.SetQueueRequest:
    options = {key: getattr(config.queue, key) for key in config.queue_keys}
    for key in config.queue_keys:
        if key.endswith("_ms"):
            options[key.removesuffix("_ms")] = timedelta(milliseconds=options.pop(key))
    if "past_weight" in options:
        options["past_weight"] = Decimal(options["past_weight"]) / 1000
    if options.get("half_life"):
        options.pop("reset", None)
    return build_set_queue_request(**options)


def _parse_quota(section: Section, defaults: quotas_pb2.Allowance) -> quotas_pb2.QuotaNode:
    """Validate one quota on its own, so that errors point to its section."""
    with section.locate_errors():
        node = parse_quota_node(section.name, section.settings, defaults=defaults)
    with section.locate_errors("nodes[0].", "allowance.", "name"):
        quotas.parse_apply_quotas(quotas_pb2.ApplyQuotasRequest(nodes=[node]))
    return node


def _parse_node(section: Section) -> fleet_pb2.RegisterNodeRequest:
    settings, provider = dict(section.settings), section.path[0] == "providers"
    request = fleet_pb2.RegisterNodeRequest(node_id=section.name, provider=provider, static=True)
    request.attributes.update(settings.pop("attributes", {}))
    model = ""
    if not provider:
        request.taints.update(settings.pop("taints", {}))
        model = settings.pop("gpu_model", "")
    request.capacity.update(parse_limits(settings, field="capacity"))
    for kind in request.capacity:
        if (quantities.kind_scope(kind) == quantities.PROVIDER) != provider:
            owner = "node" if provider else "provider"
            raise InvalidRequest(kind, f"is a {owner} resource", f"declare it under {owner}s")
    gpus, rest = divmod(request.capacity.get(quantities.GPU, 0), quantities.DEVICE_UNITS)
    if rest or gpus > quantities.DEVICES_PER_NODE_MAX or (model and not gpus):
        remedy = f"use 1 to {quantities.DEVICES_PER_NODE_MAX}"
        raise InvalidRequest(quantities.GPU, "must be the number of GPUs", remedy)
    request.devices.extend([model or _GPU_MODEL] * gpus)
    requests.parse_register_node(request)
    return request


async def _update_request_rate(
    client: Client, wanted: throttle_pb2.RateLimit, *, enabled: bool
) -> None:
    """Set or remove a provider's request rate, and keep the other settings of its limit."""
    try:
        found = await client.throttle.get_limit(throttle_pb2.GetLimitRequest(name=wanted.name))
    except Rejected as error:
        if error.code != "UNKNOWN_RATE_LIMIT":
            raise
        if enabled:
            await client.throttle.set_limit(throttle_pb2.SetLimitRequest(limit=wanted))
        return
    limit = found.status.limit
    kept = [rate for rate in limit.rates if rate.dimension != wanted.rates[0].dimension]
    del limit.rates[:]
    limit.rates.extend([*kept, *wanted.rates] if enabled else kept)
    if limit.rates:
        await client.throttle.set_limit(throttle_pb2.SetLimitRequest(limit=limit))
    else:
        await client.throttle.delete_limit(throttle_pb2.DeleteLimitRequest(name=wanted.name))
