"""No alert is lost, and the URL stays secret."""

import asyncio
import json
import os
import signal
from contextlib import asynccontextmanager

import pytest
from typer.testing import CliRunner

from raftalloc.api.v1 import allocator_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.cli.main import app
from raftalloc.errors import Forbidden, InvalidRequest
from raftalloc.integrations.export.runner import DestinationUnavailable
from raftalloc.integrations.webhook import exporter as webhook
from raftalloc.runtime.system import SystemClock
from tests.cluster.support import COMMAND
from tests.integrations.export.scenarios import export, prune, register, replica
from tests.integrations.webhook.chat import SECRET
from tests.server.auth.support import apply, open_harness
from tools.support.waiting import WAIT_TIMEOUT_S, until


def create(client, chat, path=None):
    return webhook.WebhookExporter(client, chat.url, path, SystemClock())


async def cause_alert(client, team):
    """Have a new team's budget refuse a request."""
    await apply(client, team, budgets={"cpu": "1h/30d"})
    request = allocator_pb2.AllocateRequest(
        agent_id="a", agent_type=team, resources={"cpu": 1000}, duration_ms=7_200_000
    )
    assert (await client.allocator.allocate(request)).rejected.code == "BUDGET_EXCEEDED"


def teams(chat):
    return [alert.get("quota") or alert["type"] for alert in chat.take_alerts()]


def test_failed_post_is_repeated_unchanged_by_the_next_exporter(run, tmp_path, chat, monkeypatch):
    monkeypatch.setenv("RAFTALLOC_WEBHOOK_TOKEN", "for-the-autoscaler")

    async def scenario():
        async with replica(tmp_path / "data") as client:
            await register(client)
            await cause_alert(client, "before")
            await export(create(client, chat))
            for team, chat.status in ("first", 404), ("second", 307):
                await cause_alert(client, team)
                with pytest.raises(DestinationUnavailable, match=rf"status {chat.status}$"):
                    await export(create(client, chat))
            chat.status = 200
            await export(create(client, chat))

    run(scenario())
    assert teams(chat) == ["first", "second"]
    *repeats, last = [(headers["Idempotency-Key"], body) for headers, body in chat.posts]
    assert repeats == [repeats[0]] * 3
    assert last[0] != repeats[0][0]
    assert not any("Authorization" in headers for headers, _ in chat.posts)
    assert not any(SECRET in f"{each} {each.read_text()}" for each in tmp_path.glob("state/*/*"))


def test_posts_keep_their_distance(run, tmp_path, chat, monkeypatch):
    monkeypatch.setattr(webhook, "POST_GAP_S", 0.5)

    async def scenario():
        async with replica(tmp_path / "data") as client, closed(create(client, chat)) as exporter:
            await register(client)
            await exporter.step()
            started_at = asyncio.get_running_loop().time()
            for team in "first", "second":
                await cause_alert(client, team)
                await exporter.step()
            assert asyncio.get_running_loop().time() - started_at >= 0.5

    run(scenario())
    assert len(chat.posts) == 2


@pytest.mark.parametrize("cause", ["retention", "recreated"])
def test_lost_events_are_reported(run, tmp_path, chat, cause):
    async def scenario():
        async with replica(tmp_path / "data") as client:
            await register(client)
            await export(create(client, chat))
            await cause_alert(client, "missed")
        (path,) = tmp_path.glob("state/*/*.json")
        path.write_text(json.dumps(json.loads(path.read_text()) | {"ongoing": {"node box": [""]}}))
        directory = tmp_path / ("data" if cause == "retention" else "new")
        async with replica(directory, hours_later=24 * 9) as client:
            await (prune if cause == "retention" else register)(client)
            (message,) = await export(create(client, chat))
            assert cause in message
            assert json.loads(path.read_text())["ongoing"] == {}  # The node may have returned.
            await cause_alert(client, "later")
            await export(create(client, chat))

    run(scenario())
    assert teams(chat) == ["events_lost", "later"]


def test_unusable_state_file_is_refused_and_kept(run, tmp_path, chat):
    path = tmp_path / "state.json"

    async def refuse(client, problem, state_path=path):
        with pytest.raises(InvalidRequest, match=problem) as caught:
            await export(create(client, chat, state_path))
        assert caught.value.field == "state"

    async def scenario():
        async with replica(tmp_path / "data") as client:
            async with closed(create(client, chat, path)) as running:
                await running.step()
                await refuse(client, "another exporter")
            path.write_text(json.dumps(json.loads(path.read_text()) | {"cluster_id": "other"}))
            await refuse(client, "belongs to cluster 'other'")
            for content in "[cluster]", "[]", "{}":
                path.write_text(content)
                await refuse(client, "is not a state file")
                assert path.read_text() == content
            await refuse(client, "cannot write", path / "below")
            await refuse(client, "cannot read", tmp_path / "data")

    run(scenario())


def test_exporter_needs_the_auditor_role(run, chat):
    async def scenario():
        async with open_harness() as harness:
            with pytest.raises(Forbidden):
                await export(create(await harness.as_principal("reader", "viewer"), chat))
            auditor = await harness.as_principal("alerts", "auditor")
            await register(harness.admin)
            await export(create(auditor, chat))
            await cause_alert(harness.admin, "acme")
            await export(create(auditor, chat))

    run(scenario())
    assert teams(chat) == ["acme"]


@pytest.mark.parametrize(
    "words",
    [
        [f"chat.example/{SECRET}"],
        [f"https://chat.example:{SECRET}"],
        [f"https://user:{SECRET}@chat.example"],
        [f"https://chat.example/{SECRET} x"],
        ["https://chat.example", f"https://chat.example/{SECRET}"],
        ["--interval", f"https://chat.example/{SECRET}"],
    ],
)
def test_bad_url_is_refused_without_quoting_it(words, monkeypatch, free_ports):
    monkeypatch.setenv("RAFTALLOC_ENDPOINTS", f"127.0.0.1:{free_ports(1)[0]}")
    monkeypatch.setenv("RAFTALLOC_TLS_MODE", "off")
    result = CliRunner().invoke(app, ["export", "webhook", *words], catch_exceptions=False)
    assert result.exit_code == 2
    assert SECRET not in result.output


@asynccontextmanager
async def closed(exporter):
    try:
        yield exporter
    finally:
        await exporter.close()


@asynccontextmanager
async def exporter_process(cluster, chat, log):
    """Run the command, and kill it at the end."""
    environment = os.environ | {
        "RAFTALLOC_TLS_DIRECTORY": cluster.config.tls.directory,
        "RAFTALLOC_ENDPOINTS": ",".join(cluster.endpoints),
        "RAFTALLOC_WEBHOOK_URL": chat.url + "\n",
    }
    command = (*COMMAND, "export", "webhook", "--interval", "0.2s")
    process = await asyncio.create_subprocess_exec(
        *command, cwd=cluster.directory, env=environment, stdout=log, stderr=log
    )
    try:
        yield
    finally:
        process.kill()
        assert await process.wait() == -signal.SIGKILL


@pytest.mark.cluster
@pytest.mark.timeout(400)
@pytest.mark.parametrize("outage_s", [0, pytest.param(60, marks=pytest.mark.heavy)])
def test_every_alert_arrives_despite_an_outage_and_two_kills(run, tmp_path, chat, outage_s):
    log_path = tmp_path / "exporter.log"

    async def scenario(log):
        async with LocalCluster.create(tmp_path / "cluster", any_ports=True) as cluster:
            cluster.start()
            leader = await cluster.wait_leader()
            async with cluster.client(timeout=WAIT_TIMEOUT_S) as client:
                await register(client)
                chat.status = 503
                async with exporter_process(cluster, chat, log):
                    await until(lambda: "current" in log_path.read_text())
                    await cause_alert(client, "receiver-down")
                    await until(lambda: "status 503" in log_path.read_text())
                await cause_alert(client, "exporter-down")
                async with exporter_process(cluster, chat, log):
                    await cluster.kill(leader)
                    await cause_alert(client, "leader-down")
                    await asyncio.sleep(outage_s)
                    chat.status = 200
                    await until(lambda: "leader-down" in json.dumps(chat.messages))

    with log_path.open("w") as log:
        run(scenario(log), timeout=360)
    assert teams(chat) == ["receiver-down", "exporter-down", "leader-down"]
    assert SECRET not in log_path.read_text()
