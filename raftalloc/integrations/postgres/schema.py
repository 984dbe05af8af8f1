"""The exported tables and their creation. Their SQL comments are the source of the reference page."""

import re
from typing import TYPE_CHECKING, Final

from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from raftalloc.integrations.postgres.database import Transaction

VERSION: Final = 1
OTHER_SCHEMA: Final = "export to another --schema, or rename or drop this one"

_FIRST_DEFINITION: Final = """
-- One row with the exporter's position. Do not edit it.
CREATE TABLE export_status (
    singleton boolean PRIMARY KEY DEFAULT true CHECK (singleton),
    schema_version integer NOT NULL,
    cluster_id text,
    revision bigint NOT NULL DEFAULT 0,
    current_at timestamptz, -- Everything before this is exported, except the last 10 seconds of usage.
    head_index bigint NOT NULL DEFAULT 0,
    head_digest text NOT NULL DEFAULT '',
    log_index bigint NOT NULL DEFAULT 0,
    log_at_ms bigint NOT NULL DEFAULT 0,
    audit_cursor text NOT NULL DEFAULT '',
    usage_final_ms bigint NOT NULL DEFAULT 0
);
-- The periods that are missing from a table.
CREATE TABLE export_gaps (
    table_name text NOT NULL,
    from_at timestamptz, -- Null before the first export
    until_at timestamptz NOT NULL,
    detected_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (table_name, until_at)
);
-- The current quotas. Budgets are in unit-hours, requests, tokens or money.
CREATE TABLE quotas (
    name text PRIMARY KEY,
    parent text, -- Null for `root`
    implicit boolean NOT NULL, -- Whether a request created it
    weight numeric NOT NULL, -- Fair-share weight, including adjustments
    allocations bigint NOT NULL, -- Live allocations in its subtree
    max_allocations bigint, -- Their limit
    budgets jsonb NOT NULL -- Array of `kind`, `budget` (such as `100h/month`), `spent` and `left`
);
-- The current use of each kind that a quota uses, or that it or an ancestor limits.
CREATE TABLE quota_resources (
    quota text NOT NULL,
    kind text NOT NULL,
    unit text NOT NULL,
    used numeric NOT NULL, -- Use by its subtree
    max numeric, -- Its own limit, including adjustments
    nominal numeric NOT NULL, -- Its own share
    borrowed numeric NOT NULL, -- Taken from the idle shares of others
    lent numeric NOT NULL, -- Taken from its idle share by others
    available numeric, -- What the limits and lending rules up to `root` still allow; null if unbounded
    PRIMARY KEY (quota, kind)
);
-- One row per grant. One that began and ended in a gap has no row.
CREATE TABLE allocations (
    id bigint PRIMARY KEY,
    request_id bigint,
    agent_id text NOT NULL,
    agent_type text,
    workflow_id text,
    principal text,
    priority text, -- `LOW`, `MEDIUM`, `HIGH` or `CRITICAL`
    node_id text, -- The latest node; null if only providers supply it
    resources jsonb, -- Amounts by kind, after the last resize
    reservation_id bigint,
    fencing_token bigint,
    granted_at timestamptz,
    waited_ms bigint, -- Time in the queue; null if it began in a gap
    ended_at timestamptz, -- Null while it is live, or if it ended in a gap
    end_reason text -- An [end reason](events.md#end-reasons); `UNKNOWN` in a gap, and null while live
);
CREATE INDEX ON allocations (granted_at);
CREATE INDEX ON allocations (agent_id);
CREATE INDEX allocations_live ON allocations (id) WHERE end_reason IS NULL;
-- Every [audit record](exports.md#audit-records) except those of kind `routine`.
CREATE TABLE audit_events (
    log_index bigint NOT NULL,
    sequence integer NOT NULL,
    at timestamptz NOT NULL,
    principal text NOT NULL,
    action text, -- The command
    event text NOT NULL,
    kind text NOT NULL, -- With `name`, the object
    name text,
    outcome text NOT NULL,
    summary text NOT NULL, -- The change as one line of text
    value jsonb, -- The new value, in canonical units
    previous jsonb, -- The previous value, in canonical units
    PRIMARY KEY (log_index, sequence)
);
CREATE INDEX ON audit_events (at);
CREATE INDEX ON audit_events (kind, name);
-- Allocated, reserved and queued amounts.
CREATE TABLE usage (
    start_at timestamptz NOT NULL,
    end_at timestamptz NOT NULL,
    team text NOT NULL,
    quota text NOT NULL,
    pool text NOT NULL,
    kind text NOT NULL,
    allocated numeric NOT NULL, -- Unit-hours
    reserved numeric NOT NULL, -- Unit-hours that were not drawn
    pending numeric NOT NULL, -- Unit-hours
    PRIMARY KEY (start_at, team, quota, pool, kind)
);
-- The capacity of each pool.
CREATE TABLE usage_capacity (
    start_at timestamptz NOT NULL,
    end_at timestamptz NOT NULL,
    pool text NOT NULL,
    kind text NOT NULL,
    capacity numeric NOT NULL, -- Unit-hours
    idle numeric NOT NULL, -- Unit-hours
    out_of_service numeric NOT NULL, -- Unit-hours
    PRIMARY KEY (start_at, pool, kind)
);
-- The outcomes of requests.
CREATE TABLE usage_requests (
    start_at timestamptz NOT NULL,
    end_at timestamptz NOT NULL,
    team text NOT NULL,
    quota text NOT NULL,
    grants numeric NOT NULL,
    waited_ms numeric NOT NULL, -- Total wait of the grants
    rejections numeric NOT NULL,
    preemptions numeric NOT NULL,
    PRIMARY KEY (start_at, team, quota)
);
-- The requests and tokens that rate limiters charged. This is not the bill.
CREATE TABLE usage_api (
    start_at timestamptz NOT NULL,
    end_at timestamptz NOT NULL,
    team text NOT NULL,
    quota text NOT NULL,
    provider text NOT NULL,
    kind text NOT NULL,
    amount numeric NOT NULL,
    PRIMARY KEY (start_at, team, quota, provider, kind)
);
"""
# Added in 0.4.0. They have their own cursor, so that an existing export gets their history too.
_COST_DEFINITION: Final = """
-- One row with the position of the cost tables. Do not edit it.
CREATE TABLE export_cost_status (
    singleton boolean PRIMARY KEY DEFAULT true CHECK (singleton),
    final_ms bigint NOT NULL DEFAULT 0,
    price_digests jsonb NOT NULL DEFAULT '{}'
);
INSERT INTO export_cost_status DEFAULT VALUES;
-- The cost of resources. With `cost_api`, it adds up to `raftalloc analyze cost`. When a past price
-- changes, both are rewritten from that time. Rows from before a restore become `incomplete` instead.
CREATE TABLE cost_resources (
    start_at timestamptz NOT NULL,
    end_at timestamptz NOT NULL,
    team text NOT NULL,
    quota text NOT NULL,
    pool text NOT NULL,
    kind text NOT NULL,
    node_class text NOT NULL,
    gpu_model text NOT NULL,
    unit_hours numeric NOT NULL, -- Allocated or reserved
    cost numeric NOT NULL,
    currency text NOT NULL,
    incomplete boolean NOT NULL, -- Whether some usage has no price, or may have an outdated one
    PRIMARY KEY (start_at, team, quota, pool, kind, node_class, gpu_model)
);
-- The bill for API calls.
CREATE TABLE cost_api (
    start_at timestamptz NOT NULL,
    end_at timestamptz NOT NULL,
    team text NOT NULL,
    quota text NOT NULL,
    provider text NOT NULL,
    model text NOT NULL,
    requests numeric NOT NULL,
    tokens numeric NOT NULL, -- All billed tokens. The next five columns are parts of it.
    input_tokens numeric NOT NULL,
    output_tokens numeric NOT NULL,
    cache_read_tokens numeric NOT NULL,
    cache_write_tokens numeric NOT NULL,
    cache_write_1h_tokens numeric NOT NULL,
    cost numeric NOT NULL,
    estimated_cost numeric NOT NULL, -- The part of `cost` that is an estimate
    currency text NOT NULL,
    incomplete boolean NOT NULL, -- Whether some usage has no price, or may have an outdated one
    PRIMARY KEY (start_at, team, quota, provider, model)
);
"""
DEFINITION: Final = _FIRST_DEFINITION + _COST_DEFINITION
TABLES: Final = frozenset(re.findall(r"CREATE TABLE (\w+)", DEFINITION))
_FIRST_TABLES: Final = frozenset(re.findall(r"CREATE TABLE (\w+)", _FIRST_DEFINITION))
_LACKS_USAGE: Final = """
    SELECT quote_ident(current_user) AS role, quote_ident(nspname) AS schema FROM pg_namespace
    WHERE nspname = %s AND NOT has_schema_privilege(oid, 'USAGE')
"""
_EXISTING: Final = """
    SELECT relname FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE nspname = %s AND relname = ANY(%s)
"""


async def ensure_tables(transaction: Transaction, schema: str) -> None:
    """Create the tables of a new or an older export. Raises `InvalidRequest` if others are missing."""
    await _check_usage(transaction, schema)
    existing = await _find_tables(transaction, schema)
    if existing != TABLES:
        await transaction.execute("SELECT pg_advisory_xact_lock(hashtext(%s))", schema)
        existing = await _find_tables(transaction, schema)
    if not existing:
        # CREATE SCHEMA IF NOT EXISTS needs a privilege on the database even if it does exist.
        if not await transaction.execute("SELECT 1 FROM pg_namespace WHERE nspname = %s", schema):
            await transaction.execute(f'CREATE SCHEMA "{schema}"')
        await transaction.execute(DEFINITION)
        await transaction.execute("INSERT INTO export_status (schema_version) VALUES (%s)", VERSION)
    elif existing == _FIRST_TABLES:
        await transaction.execute(_COST_DEFINITION)
    elif existing != TABLES:
        problem = (
            f"{schema} is not a complete export: it has {', '.join(sorted(existing))}, "
            f"but not {', '.join(sorted(TABLES - existing))}"
        )
        raise InvalidRequest("schema", problem, OTHER_SCHEMA)


async def _check_usage(transaction: Transaction, schema: str) -> None:
    """Require USAGE, without which PostgreSQL skips the schema and calls its tables missing."""
    for row in await transaction.execute(_LACKS_USAGE, schema):
        problem = f"the role {row['role']} lacks the USAGE privilege on {schema}"
        remedy = (
            f"as its owner, run `GRANT USAGE, CREATE ON SCHEMA {row['schema']} TO {row['role']}`"
        )
        raise InvalidRequest("schema", problem, remedy)


async def _find_tables(transaction: Transaction, schema: str) -> set[str]:
    return {row["relname"] for row in await transaction.execute(_EXISTING, schema, sorted(TABLES))}
