"""The exporters find the writable server after a failover."""

import asyncio
from contextlib import asynccontextmanager, closing, suppress

import pytest

from raftalloc.integrations.export.runner import DestinationUnavailable
from tests.integrations.export.scenarios import export, postgres_exporter, redis_exporter, replica
from tests.integrations.export.servers import HOST, Postgres, Redis, running


async def pipe(reader, writer):
    with closing(writer), suppress(ConnectionError):
        while data := await reader.read(65_536):
            writer.write(data)


@asynccontextmanager
async def stale_pooler(server, *, claims_standby):
    """Yield the address of a proxy that, like PgBouncer, reports an outdated role at login."""

    async def relay_messages(reader, writer):
        with closing(writer), suppress(ConnectionError, asyncio.IncompleteReadError):
            while header := await reader.readexactly(5):
                body = await reader.readexactly(int.from_bytes(header[1:]) - 4)
                if body.startswith(b"in_hot_standby\0"):
                    body = b"in_hot_standby\0" + (b"on\0" if claims_standby else b"off\0")
                writer.write(header[:1] + (len(body) + 4).to_bytes(4) + body)

    async def forward(reader, writer):
        connections.append(asyncio.current_task())
        upstream = await asyncio.open_connection(HOST, server.port)
        await asyncio.gather(pipe(reader, upstream[1]), relay_messages(upstream[0], writer))

    connections = []
    async with await asyncio.start_server(forward, HOST, 0) as proxy:
        yield f"{HOST}:{proxy.sockets[0].getsockname()[1]}"
        await asyncio.gather(*connections)


def plaintext_url(*addresses):
    return (
        f"postgresql://postgres@{','.join(addresses)}/postgres?sslmode=disable&gssencmode=disable"
    )


def test_postgres_exporter_ignores_a_poolers_stale_role_by_default(
    run, tmp_path, postgres, monkeypatch
):
    async def scenario():
        async with (
            replica(tmp_path) as client,
            stale_pooler(postgres, claims_standby=True) as address,
        ):
            url = plaintext_url(address)
            await export(postgres_exporter(client, postgres, url=url))
            explicit = f"{url}&target_session_attrs=read-write"
            with pytest.raises(DestinationUnavailable, match="read-only"):
                await export(postgres_exporter(client, postgres, url=explicit))
            monkeypatch.setenv("PGTARGETSESSIONATTRS", "read-write")
            with pytest.raises(DestinationUnavailable, match="read-only"):
                await export(postgres_exporter(client, postgres, url=url))

    run(scenario())


def test_redis_exporter_leaves_a_demoted_primary(run, tmp_path, redis):
    async def forward(reader, writer):
        connections.append(asyncio.current_task())
        upstream = await asyncio.open_connection(HOST, primaries[-1].port)
        await asyncio.gather(pipe(reader, upstream[1]), pipe(upstream[0], writer))

    async def scenario():
        async with (
            replica(tmp_path) as client,
            await asyncio.start_server(forward, HOST, 0) as proxy,
        ):
            url = redis.url.replace(f":{redis.port}", f":{proxy.sockets[0].getsockname()[1]}")
            exporter = redis_exporter(client, redis, url=url)
            await exporter.step()
            primaries.append(promoted)
            redis.client.replicaof(HOST, promoted.port)
            with pytest.raises(DestinationUnavailable, match="read only"):
                await exporter.step()
            await export(exporter)
            await asyncio.wait(connections)

    primaries, connections = [redis], []
    with running(Redis) as promoted:
        run(scenario())
        assert promoted.client.exists("raftalloc:status")


@pytest.mark.slow
def test_postgres_exporter_passes_over_a_standby(run, tmp_path, postgres):
    async def scenario():
        async with replica(tmp_path) as client:
            url = f"postgresql://postgres@{HOST}:{standby.port},{HOST}:{postgres.port}/postgres"
            await export(postgres_exporter(client, postgres, url=url))
            for claims_standby in (False, True):
                async with (
                    stale_pooler(standby, claims_standby=claims_standby) as first,
                    stale_pooler(postgres, claims_standby=True) as second,
                ):
                    with pytest.raises(DestinationUnavailable, match="read-only"):
                        await export(postgres_exporter(client, postgres, url=plaintext_url(first)))
                    await export(
                        postgres_exporter(client, postgres, url=plaintext_url(first, second))
                    )

    with running(Postgres) as standby:
        standby.stop()
        (standby.directory / "data/standby.signal").touch()
        (standby.directory / "data/standby.signal").chmod(0o666)
        standby.start()
        assert standby.value("SELECT pg_is_in_recovery()")
        run(scenario())
    assert postgres.value("SELECT revision FROM export_status") > 0
