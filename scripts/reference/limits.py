"""The table of limits, with each value taken from the constant that enforces it."""

from typing import TYPE_CHECKING, Final

from raftalloc.api import multiplex as multiplex_api
from raftalloc.base import small_files
from raftalloc.cli import plain_values
from raftalloc.client.model import model_lists
from raftalloc.config import document, source, syntax
from raftalloc.core.decide import nodes
from raftalloc.core.model import commands, quantities
from raftalloc.core.model.accounting import costs
from raftalloc.core.model.cluster import access
from raftalloc.core.model.fleet import pools
from raftalloc.core.model.quotas import adjustments, quota_spec
from raftalloc.core.model.quotas.periods import DAY_MS
from raftalloc.core.model.scheduling import placement_spec, reservation_templates
from raftalloc.core.model.throttling import throttle
from raftalloc.core.state import sessions, tombstones
from raftalloc.core.state.queue import pending
from raftalloc.core.state.quotas import budgets, delegations, tree
from raftalloc.core.state.reservations import table as reservations
from raftalloc.integrations.kubernetes.apiserver import kubeconfig
from raftalloc.integrations.proxy import gateway
from raftalloc.raft import membership
from raftalloc.replay.traces import fleet as trace_fleet
from raftalloc.replay.traces import header, text_file
from raftalloc.replay.traces import rows as trace_rows
from raftalloc.server import item_counts, validation
from raftalloc.server.convert import access as access_requests
from raftalloc.server.convert import node_columns, placement, requests
from raftalloc.server.convert import pools as pool_requests
from raftalloc.server.transport import dispatch, grpc_server, multiplex
from raftalloc.server.wiring import bootstrap
from raftalloc.service.reads import past_states, whatif
from raftalloc.service.watch import subscriptions
from raftalloc.values import settings
from raftalloc.values.settings import WHAT_IF_STEPS_MAX
from scripts.reference.markdown import table

if TYPE_CHECKING:
    from collections.abc import Iterator

KIB: Final = 1 << 10
MIB: Final = 1 << 20

LIMITS: Final[dict[str, dict[str, float]]] = {
    "Request": {
        "Bytes of a name or ID": quantities.NAME_BYTES_MAX,
        "Resource kinds": quantities.KINDS_PER_REQUEST_MAX,
        "Canonical units of one kind": quantities.AMOUNT_MAX,
        "Members (`count`)": commands.COUNT_MAX,
        "Duration, in days": quantities.DURATION_MS_MAX // DAY_MS,
        "Shortest lease, in milliseconds": requests.LEASE_TTL_MS_MIN,
        "Constraints": requests.CONSTRAINTS_MAX,
        "Values per constraint": requests.CONSTRAINT_VALUES_MAX,
        "Constraints, GPU models and terms together, in bytes (also for a reservation)": requests.SELECTOR_BYTES_MAX,
        "GPU models": requests.MODELS_MAX,
        "Providers": placement.PROVIDERS_MAX,
        "Alternatives": placement.ALTERNATIVES_MAX,
        "Roles of a gang": placement_spec.ROLES_MAX,
        "Labels": placement.LABELS_MAX,
        "Tolerations": placement.TOLERATIONS_MAX,
        "Spread rules": placement.SPREAD_MAX,
        "Affinity rules": placement.AFFINITY_MAX,
    },
    "Node": {
        "GPUs": quantities.DEVICES_PER_NODE_MAX,
        "Attributes": quantities.ATTRIBUTES_MAX,
        "Taints": quantities.TAINTS_MAX,
    },
    "Cluster": {
        "Replicas": membership.VOTERS_MAX,
        "Nodes and providers": nodes.ROWS_MAX,
        "Resource kinds, with subtypes and custom kinds": quantities.KINDS_MAX,
        "Pending requests": pending.PENDING_MAX,
        "Sessions": sessions.SESSIONS_MAX,
        "Idempotency keys per principal, with expired ones": sessions.KEYS_MAX,
        "Ended allocations whose end reason a late renewal reports": tombstones.TOMBSTONES_MAX,
    },
    "Quotas": {
        "Quotas, with implicit ones": tree.QUOTAS_MAX,
        "Levels": tree.QUOTA_DEPTH_MAX,
        "Budgets per quota": quota_spec.BUDGETS_MAX,
        "Patterns in a list of models": model_lists.PATTERNS_MAX,
        "Characters in a list of models": model_lists.LIST_LENGTH_MAX,
        "Warnings per budget": quota_spec.WARNINGS_MAX,
        "Workflows with their own budget": budgets.WORKFLOWS_MAX,
        "Budget delegations": delegations.DELEGATIONS_MAX,
        "Adjustment rules": adjustments.RULES_MAX,
        "Adjustment rules per quota": adjustments.RULES_PER_QUOTA_MAX,
        "Rate limits": throttle.LIMITS_MAX,
        "Agents with buckets of their own, per provider": throttle.AGENT_BUCKETS_MAX,
        "Resource prices": costs.PRICES_MAX,
        "Token prices": costs.TOKEN_PRICES_MAX,
        "Dates in the price list": costs.PRICE_DATES_MAX,
    },
    "Reservations": {
        "Active, counting each node and occurrence": reservations.RESERVATIONS_MAX,
        "Recurring and conditional": reservation_templates.TEMPLATES_MAX,
    },
    "Pools": {
        "Pools": pools.POOLS_MAX,
        "Nodes per elastic pool": settings.POOL_NODES_MAX,
        "Nodes per move": pool_requests.MOVED_MAX,
        "Quotas in `dedicated_to` or `shared_with`": requests.QUOTA_NAMES_MAX,
    },
    "Access": {
        "Principals": access.PRINCIPALS_MAX,
        "Bindings per principal": access.BINDINGS_PER_PRINCIPAL_MAX,
        "Custom roles": access.ROLES_MAX,
        "Unexpired tokens": access.TOKENS_MAX,
        "Lifetime of a token, in days": access_requests.TTL_MS_MAX // DAY_MS,
    },
    "gRPC": {
        "Metadata, in KiB": multiplex.METADATA_BYTES_MAX // KIB,
        "Open calls per connection, or twice `limits.concurrent_calls`": grpc_server.STREAMS_MAX,
        "Shortest keepalive interval, in milliseconds": grpc_server.PING_INTERVAL_MS_MIN,
        "Requests per batch, rows per `Apply` and IDs per `Get`": item_counts.BATCH_MAX,
        "Messages in flight per `AllocateStream`": dispatch.STREAM_CALLS_MAX,
        "Rows in flight per `AllocateStream`": dispatch.STREAM_ROWS_MAX,
        "Page size": validation.PAGE_MAX,
        "Page size in columns": node_columns.PAGE_MAX,
        "Nodes per heartbeat": requests.HEARTBEATS_MAX,
        "Measurements per heartbeat": requests.SHARES_MAX,
        "Allocations per `Follow`": multiplex_api.FOLLOWED_IDS_MAX,
        "Filters per `WatchMany`": subscriptions.FILTERS_MAX,
    },
    "Past states": {
        "Query workers per replica": past_states.WORKERS_MAX,
        "Waiting queries per replica": past_states.WAITING_MAX,
        "Seconds per query": past_states.QUERY_SECONDS_MAX,
    },
    "What-if": {
        "Steps": WHAT_IF_STEPS_MAX,
        "Log entries": whatif.ENTRIES_MAX,
        "Events": whatif.EVENTS_MAX,
    },
    "Proxy": {
        "Request body, in MiB": gateway.BODY_BYTES_MAX // MIB,
        "Open calls": gateway.CALLS_MAX,
        "Calls that wait for a permit": gateway.WAITING_MAX,
    },
    "Configuration": {
        "File size, in MiB": document.FILE_BYTES_MAX // MIB,
        "Files, with included ones": source.FILES_MAX,
        "Levels of nesting": syntax.DEPTH_MAX,
        "Values in a file, counting each use of a YAML alias": syntax.VALUES_MAX,
        "Values from YAML aliases, unless the file has more characters": syntax.SMALL_VALUES_MAX,
        "Characters in a key": syntax.KEY_LENGTH_MAX,
        "Nodes and providers of a new cluster": bootstrap.NODES_MAX,
    },
    "Traces and other tables": {
        "Length of a line, in KiB": text_file.LINE_LENGTH_MAX // KIB,
        "Mean length of the lines, in KiB": text_file.MEAN_LINE_LENGTH_MAX // KIB,
        "Columns": header.COLUMNS_MAX,
        "Expansion ratio of a gzipped file": text_file.EXPANSION_MAX,
        "Invalid rows, if they are the majority": trace_rows.INVALID_ROWS_MAX,
        "Nodes": trace_fleet.NODES_MAX,
    },
    "Other input": {
        "Certificate, invitation or `what-if` file, in MiB": small_files.SMALL_BYTES_MAX // MIB,
        "Kubeconfig, in MiB": kubeconfig.FILE_BYTES_MAX // MIB,
        "Bits of a numeric option without a stated range": plain_values.NUMBER_MAX.bit_length(),
    },
}


def limits_page() -> Iterator[str]:
    """Yield the reference of fixed limits."""
    yield "# Limits"
    yield (
        "These limits are fixed. The [`[limits]` section](configuration.md#limits) of the "
        "configuration sets the others, such as the size of a message. `raftalloc status` warns "
        "when a table of the cluster is nearly full."
    )
    rows = (
        (area, item, f"{value:,.0f}")
        for area, items in LIMITS.items()
        for item, value in items.items()
    )
    yield table(("Area", "Item", "Limit"), rows)
