"""The exported tables and their creation. docs/reference/exports.md describes the columns."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from raftalloc.integrations.postgres.database import Transaction

VERSION: Final = 1
OTHER_SCHEMA: Final = "export to another --schema, or rename or drop this one"

_DEFINITION: Final = """
CREATE TABLE export_status (
    singleton boolean PRIMARY KEY DEFAULT true CHECK (singleton),
    schema_version integer NOT NULL,
    cluster_id text,
    revision bigint NOT NULL DEFAULT 0,
    current_at timestamptz,
    head_index bigint NOT NULL DEFAULT 0,
    head_digest text NOT NULL DEFAULT '',
    log_index bigint NOT NULL DEFAULT 0,
    log_at_ms bigint NOT NULL DEFAULT 0,
    audit_cursor text NOT NULL DEFAULT '',
    usage_final_ms bigint NOT NULL DEFAULT 0
);
CREATE TABLE export_gaps (
    table_name text NOT NULL,
    from_at timestamptz,
    until_at timestamptz NOT NULL,
    detected_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (table_name, until_at)
);
CREATE TABLE quotas (
    name text PRIMARY KEY,
    parent text,
    implicit boolean NOT NULL,
    weight numeric NOT NULL,
    allocations bigint NOT NULL,
    max_allocations bigint,
    budgets jsonb NOT NULL
);
CREATE TABLE quota_resources (
    quota text NOT NULL,
    kind text NOT NULL,
    unit text NOT NULL,
    used numeric NOT NULL,
    max numeric,
    nominal numeric NOT NULL,
    borrowed numeric NOT NULL,
    lent numeric NOT NULL,
    available numeric,
    PRIMARY KEY (quota, kind)
);
CREATE TABLE allocations (
    id bigint PRIMARY KEY,
    request_id bigint,
    agent_id text NOT NULL,
    agent_type text,
    workflow_id text,
    principal text,
    priority text,
    node_id text,
    resources jsonb,
    reservation_id bigint,
    fencing_token bigint,
    granted_at timestamptz,
    waited_ms bigint,
    ended_at timestamptz,
    end_reason text
);
CREATE INDEX ON allocations (granted_at);
CREATE INDEX ON allocations (agent_id);
CREATE INDEX allocations_live ON allocations (id) WHERE end_reason IS NULL;
CREATE TABLE audit_events (
    log_index bigint NOT NULL,
    sequence integer NOT NULL,
    at timestamptz NOT NULL,
    principal text NOT NULL,
    action text,
    event text NOT NULL,
    kind text NOT NULL,
    name text,
    outcome text NOT NULL,
    summary text NOT NULL,
    value jsonb,
    previous jsonb,
    PRIMARY KEY (log_index, sequence)
);
CREATE INDEX ON audit_events (at);
CREATE INDEX ON audit_events (kind, name);
CREATE TABLE usage (
    start_at timestamptz NOT NULL,
    end_at timestamptz NOT NULL,
    team text NOT NULL,
    quota text NOT NULL,
    pool text NOT NULL,
    kind text NOT NULL,
    allocated numeric NOT NULL,
    reserved numeric NOT NULL,
    pending numeric NOT NULL,
    PRIMARY KEY (start_at, team, quota, pool, kind)
);
CREATE TABLE usage_capacity (
    start_at timestamptz NOT NULL,
    end_at timestamptz NOT NULL,
    pool text NOT NULL,
    kind text NOT NULL,
    capacity numeric NOT NULL,
    idle numeric NOT NULL,
    out_of_service numeric NOT NULL,
    PRIMARY KEY (start_at, pool, kind)
);
CREATE TABLE usage_requests (
    start_at timestamptz NOT NULL,
    end_at timestamptz NOT NULL,
    team text NOT NULL,
    quota text NOT NULL,
    grants numeric NOT NULL,
    waited_ms numeric NOT NULL,
    rejections numeric NOT NULL,
    preemptions numeric NOT NULL,
    PRIMARY KEY (start_at, team, quota)
);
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
CREATE TABLE export_cost_status (
    singleton boolean PRIMARY KEY DEFAULT true CHECK (singleton),
    final_ms bigint NOT NULL DEFAULT 0,
    price_digests jsonb NOT NULL DEFAULT '{}'
);
INSERT INTO export_cost_status DEFAULT VALUES;
CREATE TABLE cost_resources (
    start_at timestamptz NOT NULL,
    end_at timestamptz NOT NULL,
    team text NOT NULL,
    quota text NOT NULL,
    pool text NOT NULL,
    kind text NOT NULL,
    node_class text NOT NULL,
    gpu_model text NOT NULL,
    unit_hours numeric NOT NULL,
    cost numeric NOT NULL,
    currency text NOT NULL,
    incomplete boolean NOT NULL,
    PRIMARY KEY (start_at, team, quota, pool, kind, node_class, gpu_model)
);
CREATE TABLE cost_api (
    start_at timestamptz NOT NULL,
    end_at timestamptz NOT NULL,
    team text NOT NULL,
    quota text NOT NULL,
    provider text NOT NULL,
    model text NOT NULL,
    requests numeric NOT NULL,
    tokens numeric NOT NULL,
    input_tokens numeric NOT NULL,
    output_tokens numeric NOT NULL,
    cache_read_tokens numeric NOT NULL,
    cache_write_tokens numeric NOT NULL,
    cache_write_1h_tokens numeric NOT NULL,
    cost numeric NOT NULL,
    estimated_cost numeric NOT NULL,
    currency text NOT NULL,
    incomplete boolean NOT NULL,
    PRIMARY KEY (start_at, team, quota, provider, model)
);
"""
TABLES: Final = frozenset(re.findall(r"CREATE TABLE (\w+)", _DEFINITION + _COST_DEFINITION))
_FIRST_TABLES: Final = frozenset(re.findall(r"CREATE TABLE (\w+)", _DEFINITION))
_EXISTING: Final = """
    SELECT relname FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE nspname = %s AND relname = ANY(%s)
"""


async def ensure_tables(transaction: Transaction, schema: str) -> None:
    """Create the tables of a new or an older export. Raises `InvalidRequest` if others are missing."""
    existing = await _find_tables(transaction, schema)
    if existing != TABLES:
        await transaction.execute("SELECT pg_advisory_xact_lock(hashtext(%s))", schema)
        existing = await _find_tables(transaction, schema)
    if not existing:
        # CREATE SCHEMA IF NOT EXISTS needs a privilege on the database even if it does exist.
        if not await transaction.execute("SELECT 1 FROM pg_namespace WHERE nspname = %s", schema):
            await transaction.execute(f'CREATE SCHEMA "{schema}"')
        await transaction.execute(_DEFINITION + _COST_DEFINITION)
        await transaction.execute("INSERT INTO export_status (schema_version) VALUES (%s)", VERSION)
    elif existing == _FIRST_TABLES:
        await transaction.execute(_COST_DEFINITION)
    elif existing != TABLES:
        problem = (
            f"{schema} is not a complete export: it has {', '.join(sorted(existing))}, "
            f"but not {', '.join(sorted(TABLES - existing))}"
        )
        raise InvalidRequest("schema", problem, OTHER_SCHEMA)


async def _find_tables(transaction: Transaction, schema: str) -> set[str]:
    return {row["relname"] for row in await transaction.execute(_EXISTING, schema, sorted(TABLES))}
