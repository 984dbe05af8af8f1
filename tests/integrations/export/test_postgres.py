"""The PostgreSQL exporter, between an embedded replica and a real server."""

import asyncio
import shutil
from decimal import Decimal

import pytest

from raftalloc.api.v1 import allocator_pb2, quotas_pb2, rollups_pb2
from raftalloc.client.model.rate_limits import build_set_rate_limit_request
from raftalloc.errors import InvalidRequest, Unavailable
from raftalloc.integrations.export import log
from raftalloc.integrations.export.runner import DestinationUnavailable
from raftalloc.integrations.postgres import audit, schema
from raftalloc.integrations.postgres.database import Database, Transaction
from scripts.reference import DOCS
from tests.doc_examples import code_blocks
from tests.integrations.export.scenarios import (
    HOSTILE_NAMES,
    allocate,
    check_allocations,
    check_audit,
    export,
    owned,
    postgres_exporter,
    prune,
    register,
    release,
    replica,
    set_quota,
)
from tests.web.support import call_llm
from tools.support.waiting import WAIT_TIMEOUT_S


def dump(postgres):
    return {
        name: postgres.query(f"SELECT t::text FROM {name} t ORDER BY 1") for name in schema.TABLES
    }


def test_allocations_follow_grants_resizes_and_ends(run, tmp_path, postgres):
    columns = (
        "agent_id, agent_type, workflow_id, priority, node_id, resources, fencing_token, end_reason"
    )

    async def scenario():
        async with replica(tmp_path) as client:
            await register(client)
            held = await allocate(client, workflow_id="w", priority="PRIORITY_HIGH")
            await export(postgres_exporter(client, postgres))
            assert postgres.query(f"SELECT {columns} FROM allocations") == [
                ("etl_1", "etl", "w", "HIGH", "n1", {"cpu": 1}, held.fencing_token, None)
            ]
            assert (
                postgres.value("SELECT extract(epoch FROM granted_at) * 1000 FROM allocations")
                == held.granted_ms
            )
            resize = allocator_pb2.ResizeRequest(
                **owned(held), resources={"cpu": 1500, "memory": 1}
            )
            await client.allocator.resize(resize)
            await export(postgres_exporter(client, postgres))
            await release(client, held)
            assert await export(postgres_exporter(client, postgres)) == []
            assert postgres.query(f"SELECT {columns} FROM allocations") == [
                (
                    "etl_1",
                    "etl",
                    "w",
                    "HIGH",
                    "n1",
                    {"cpu": 1.5, "memory": 1 / 1024},
                    held.fencing_token,
                    "RELEASED",
                )
            ]
            assert postgres.value(
                "SELECT current_at > now() - interval '1 hour' FROM export_status"
            )

    run(scenario())


def test_quotas_are_replaced_and_unchanged_rows_are_not_rewritten(run, tmp_path, postgres):
    async def scenario():
        async with replica(tmp_path) as client:
            await register(client)
            for name in ("team", "gone", "same"):
                await set_quota(client, name, cpu=3000)
            await export(postgres_exporter(client, postgres))
            version = "SELECT xmin::text FROM quota_resources WHERE quota = 'same'"
            before = postgres.value(version)
            await set_quota(client, "etl", "team", cpu=8000)
            await allocate(client, resources={"cpu": 2500})
            await client.quotas.delete_quota(quotas_pb2.DeleteQuotaRequest(agent_type="gone"))
            await export(postgres_exporter(client, postgres))
            assert postgres.value(version) == before

    run(scenario())
    assert postgres.query(
        "SELECT name, parent, allocations, max, used, available FROM quotas "
        "JOIN quota_resources ON quota = name WHERE max IS NOT NULL ORDER BY name"
    ) == [
        ("etl", "team", 1, 8, 2.5, 0.5),
        ("same", "root", 0, 3, 0, 3),
        ("team", "root", 1, 3, 2.5, 0.5),
    ]
    assert postgres.query("SELECT name FROM quotas WHERE name = 'gone'") == []


def test_audit_events_have_the_previous_value(run, tmp_path, postgres):
    async def scenario():
        async with replica(tmp_path) as client:
            await set_quota(client, "team", cpu=4000)
            await set_quota(client, "team", cpu=8000)
            await export(postgres_exporter(client, postgres))
            await check_audit(client, postgres)

    run(scenario())
    assert postgres.query(
        "SELECT previous #> '{limits,cpu}', value #> '{limits,cpu}' FROM audit_events "
        "WHERE kind = 'quota' AND name = 'team' ORDER BY log_index"
    ) == [(None, 4000), (4000, 8000)]


@pytest.mark.parametrize(
    ("restarts", "has_days"),
    [
        ([0.5, 9], False),
        pytest.param([24 * 25, 24 * 50, 24 * 75, 24 * 100], True, marks=pytest.mark.slow),
    ],
)
def test_usage_equals_the_rollups(run, tmp_path, postgres, restarts, has_days):
    async def scenario():
        async with replica(tmp_path) as client:
            await register(client, pool="batch")
            await allocate(client, resources={"cpu": 2000})
            await export(postgres_exporter(client, postgres))
        for hours in restarts:
            async with replica(tmp_path, hours) as client:
                await release(client, await allocate(client, "web_1"))
                if not has_days or hours == restarts[-1]:
                    await export(postgres_exporter(client, postgres))
                    until_ms = int(
                        postgres.value("SELECT extract(epoch FROM max(end_at)) * 1000 FROM usage")
                    )
                    request = rollups_pb2.RollupsRequest(
                        measures=["allocated"], from_ms=1, until_ms=until_ms
                    )
                    (total,) = (await client.usage.rollups(request)).rows
                    hours_used = Decimal(total.values[0]) / 3_600_000_000
                    assert (
                        abs(postgres.value("SELECT sum(allocated) FROM usage") - hours_used) < 1e-8
                    )

    run(scenario())
    whole_periods = postgres.query(
        "SELECT DISTINCT extract(epoch FROM end_at - start_at) / 3600, allocated, pool FROM usage "
        "WHERE quota = 'etl' AND start_at > (SELECT min(start_at) FROM usage) "
        "AND end_at < (SELECT max(end_at) FROM usage) ORDER BY 1"
    )
    assert whole_periods == [(1, 2, "batch"), (24, 48, "batch")][: 1 + has_days]
    assert postgres.value("SELECT sum(grants) FROM usage_requests") == 1 + len(restarts)
    in_use = "SELECT capacity - idle FROM usage_capacity WHERE kind = 'cpu' ORDER BY start_at DESC"
    assert postgres.query(in_use)[1] == (2,)
    assert postgres.query("TABLE export_gaps") == []


def test_unavailable_rollups_do_not_hold_back_the_other_tables(
    run, tmp_path, postgres, monkeypatch
):
    async def unavailable(*_, **__):
        raise Unavailable("the rollups are being built")

    async def scenario():
        async with replica(tmp_path) as client:
            await register(client)
            await allocate(client)
            monkeypatch.setattr(client.usage, "rollups", unavailable)
            with pytest.raises(Unavailable):
                await export(postgres_exporter(client, postgres))
            await check_allocations(client, postgres)
            assert postgres.value("SELECT current_at FROM export_status") is None

    run(scenario())


def test_a_connection_lost_at_any_statement_changes_nothing(run, tmp_path, postgres, monkeypatch):
    execute, remaining = Transaction.execute, 0

    async def interrupted(self, statement, *values):
        nonlocal remaining
        remaining -= 1
        if remaining == 0:
            postgres.query(
                "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE usename = 'exporter'"
            )
        return await execute(self, statement, *values)

    async def scenario():
        nonlocal remaining
        async with replica(tmp_path) as client:
            await register(client)
            held = await allocate(client)
            await export(postgres_exporter(client, postgres))
            await release(client, held)
            await allocate(client)
            before = dump(postgres)
            monkeypatch.setattr(Transaction, "execute", interrupted)
            for statement in range(1, 100):
                remaining = statement
                try:
                    await export(postgres_exporter(client, postgres))
                    break
                except DestinationUnavailable:
                    assert dump(postgres) == before
            assert statement > 10
            await check_allocations(client, postgres)
            await check_audit(client, postgres)

    run(scenario())


def test_concurrent_exporters_write_each_row_once(run, tmp_path, postgres, monkeypatch):
    monkeypatch.setattr(log, "PAGE_EVENTS", 2)
    monkeypatch.setattr(audit, "PAGE_RECORDS", 3)

    async def scenario():
        async with replica(tmp_path) as client:
            await register(client)
            for _ in range(8):
                await release(client, await allocate(client))
            await asyncio.gather(*(export(postgres_exporter(client, postgres)) for _ in range(3)))
            await check_allocations(client, postgres)
            await check_audit(client, postgres)

    run(scenario())


def test_names_stay_text(run, tmp_path, postgres):
    async def scenario():
        async with replica(tmp_path) as client:
            for name in HOSTILE_NAMES:
                await register(client, name, pool=name)
                await allocate(
                    client, name, agent_type=name, workflow_id=name, terms={"pool": name}
                )
            await export(postgres_exporter(client, postgres))

    run(scenario())
    rows = postgres.query(
        "SELECT agent_id, agent_type, workflow_id, node_id FROM allocations ORDER BY id"
    )
    assert rows == [(name,) * 4 for name in HOSTILE_NAMES]
    for source in (
        "name FROM quotas",
        "name FROM audit_events",
        "quota FROM usage_requests",
        "pool FROM usage_capacity",
    ):
        assert {name for (name,) in postgres.query(f"SELECT {source}")} >= set(HOSTILE_NAMES)


def test_a_nul_character_is_replaced(run, postgres):
    async def scenario():
        database = Database(postgres.url, "raftalloc", WAIT_TIMEOUT_S)
        async with database.transaction() as transaction:
            rows = await transaction.execute_json(
                "SELECT %s::jsonb AS texts", ["\0\0", "\\\0", r"\u0000"]
            )
        await database.close()
        assert rows == [{"texts": ["\ufffd\ufffd", "\\\ufffd", r"\u0000"]}]

    run(scenario())


@pytest.mark.parametrize(("entries_since", "hours_later"), [(0, 0), (20, 0), (20, 8 * 24)])
def test_a_log_that_went_back_is_refused(run, tmp_path, postgres, entries_since, hours_later):
    async def scenario():
        async with replica(tmp_path / "old") as client:
            await register(client)
        shutil.copytree(tmp_path / "old", tmp_path / "restored")
        async with replica(tmp_path / "old") as client:
            for _ in range(5):
                await allocate(client, "lost_1")
            await export(postgres_exporter(client, postgres))
        before = dump(postgres)
        async with replica(tmp_path / "restored") as client:
            for _ in range(entries_since):
                await allocate(client)
        async with replica(tmp_path / "restored", hours_later) as client:
            if hours_later:
                await prune(client)
            with pytest.raises(InvalidRequest, match="recreated or rolled back"):
                await export(postgres_exporter(client, postgres))
            assert dump(postgres) == before
            await export(postgres_exporter(client, postgres, schema="other"))
        assert postgres.value("SELECT count(*) FROM other.allocations") == entries_since

    run(scenario())


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ("UPDATE export_status SET cluster_id = 'other'", "belongs to cluster 'other'"),
        ("UPDATE export_status SET schema_version = 2", "newer version"),
        ("DROP TABLE export_status", "not a complete export"),
    ],
)
def test_foreign_tables_are_left_alone(run, tmp_path, postgres, change, problem):
    async def scenario():
        async with replica(tmp_path) as client:
            await export(postgres_exporter(client, postgres))
            postgres.query(change)
            await set_quota(client, "new")
            with pytest.raises(InvalidRequest, match=problem):
                await export(postgres_exporter(client, postgres))

    run(scenario())
    assert postgres.query("SELECT name FROM quotas WHERE name = 'new'") == []


def test_a_dropped_schema_is_rebuilt(run, tmp_path, postgres):
    async def scenario():
        async with replica(tmp_path) as client:
            await register(client)
            await allocate(client)
            exporter = postgres_exporter(client, postgres)
            await exporter.step()
            postgres.query("DROP SCHEMA raftalloc CASCADE")
            await export(exporter)
            await check_allocations(client, postgres)
            assert postgres.value("SELECT sum(grants) FROM usage_requests") == 1

    run(scenario())


def test_a_cursor_that_retention_has_passed_is_reported_and_resynchronized(run, tmp_path, postgres):
    async def scenario():
        async with replica(tmp_path) as client:
            await register(client)
            held = {
                name: await allocate(client, name)
                for name in ("stays", "ends_in_gap", "ends_later")
            }
            await export(postgres_exporter(client, postgres))
            held |= {
                name: await allocate(client, name)
                for name in ("from_gap", "only_in_gap", "spans_gap")
            }
            await client.allocator.resize(
                allocator_pb2.ResizeRequest(**owned(held["stays"]), resources={"cpu": 3000})
            )
            await release(client, held["ends_in_gap"])
            await release(client, held["only_in_gap"])
        async with replica(tmp_path, hours_later=8 * 24) as client:
            await prune(client)
            await release(client, held["ends_later"])
            await release(client, held["spans_gap"])
            await allocate(client, "after_gap")
            messages = await export(postgres_exporter(client, postgres))
            assert [message.partition(":")[0] for message in messages] == [
                "audit_events",
                "allocations",
            ]
            assert await export(postgres_exporter(client, postgres)) == []

    run(scenario())
    assert postgres.query(
        "SELECT agent_id, resources -> 'cpu', granted_at IS NOT NULL, ended_at IS NOT NULL, end_reason "
        "FROM allocations ORDER BY id"
    ) == [
        ("stays", 3, True, False, None),
        ("ends_in_gap", 1, True, False, "UNKNOWN"),
        ("ends_later", 1, True, True, "RELEASED"),
        ("from_gap", 1, True, False, None),
        ("spans_gap", None, False, True, "RELEASED"),
        ("after_gap", 1, True, False, None),
    ]
    gaps = postgres.query(
        "SELECT table_name, (until_at - from_at) >= '8 days' FROM export_gaps ORDER BY 1"
    )
    assert gaps == [("allocations", True), ("audit_events", True)]
    assert postgres.value("SELECT sum(grants) FROM usage_requests") == 7


def test_a_blocked_statement_times_out(run, tmp_path, postgres):
    async def scenario():
        async with replica(tmp_path) as client:
            await export(postgres_exporter(client, postgres))
            with postgres.connect() as other, other.transaction():
                other.execute("LOCK export_status")
                with pytest.raises(DestinationUnavailable):
                    await export(postgres_exporter(client, postgres, timeout=0.3))

    run(scenario())


@pytest.mark.parametrize(
    ("condition", "expected"),
    [
        *(
            (sqlstate, DestinationUnavailable)
            for sqlstate in ("25P03", "25P04", "40P01", "55P03", "57014", "57P05", "72000", "XX000")
        ),
        ("insufficient_privilege", InvalidRequest),
        ("undefined_column", InvalidRequest),
    ],
)
def test_only_errors_that_can_pass_are_retried(run, postgres, condition, expected):
    async def scenario():
        database = Database(postgres.url, "raftalloc", WAIT_TIMEOUT_S)
        with pytest.raises(expected, match="PostgreSQL: no"):
            async with database.transaction() as transaction:
                await transaction.execute(
                    f"DO $$ BEGIN RAISE 'no' USING ERRCODE = '{condition}'; END $$"
                )

    run(scenario())


@pytest.mark.parametrize("style", ["German", "SQL, DMY", "Postgres"])
def test_the_date_style_does_not_matter(run, tmp_path, postgres, monkeypatch, style):
    async def scenario():
        async with replica(tmp_path) as client:
            await register(client)
            for _ in range(2):
                await allocate(client)
                await export(postgres_exporter(client, postgres))
            await check_allocations(client, postgres)

    monkeypatch.setenv("PGDATESTYLE", style)
    run(scenario())


def test_a_missing_usage_privilege_is_named_with_a_remedy_that_works(run, tmp_path, postgres):
    async def scenario():
        async with replica(tmp_path) as client:
            for change in (
                "CREATE SCHEMA raftalloc",
                "REVOKE USAGE ON SCHEMA raftalloc FROM exporter",
            ):
                postgres.query(change)
                with pytest.raises(InvalidRequest, match="exporter lacks the USAGE") as caught:
                    await export(postgres_exporter(client, postgres))
                postgres.query(str(caught.value).split("`")[1])
                await export(postgres_exporter(client, postgres))

    run(scenario())


def test_a_database_that_cannot_store_every_name_is_refused(run, postgres):
    postgres.query("CREATE DATABASE latin ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0")
    url = postgres.url.removesuffix("postgres") + "latin"
    with pytest.raises(InvalidRequest, match="LATIN1"):
        run(export(postgres_exporter(None, postgres, url=url)))


def test_the_queries_in_the_guide_return_rows(run, tmp_path, postgres):
    async def scenario():
        async with replica(tmp_path) as client:
            await register(client, pool="batch")
            await set_quota(client, "etl", cpu=4000)
            await allocate(client)
            await client.throttle.set_limit(build_set_rate_limit_request("openai", requests="9/s"))
            await call_llm(client, "etl_1", "", input_tokens=9)
            await asyncio.sleep(0.01)  # Usage needs time to accrue.
            await export(postgres_exporter(client, postgres))

    run(scenario())
    (block,) = code_blocks(DOCS / "guides/export.md", "sql")
    _, *queries, _ = block.split(";")
    assert [query for query in queries if not postgres.query(query)] == []
