"""A real Prometheus and Alertmanager deliver the shipped alerts about a proxy and its team."""

import asyncio
from contextlib import asynccontextmanager

import pytest
import yaml
from aiohttp import web

from raftalloc.telemetry.proxy_metrics import ProxyMetrics
from scripts import dashboards
from tests.deploy.prometheus import check_dashboards, process, start_prometheus
from tests.deploy.shipped_files import PROMETHEUS
from tools.support.mock_provider.replies import error_reply
from tools.support.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@asynccontextmanager
async def start_receiver(port, team):
    """Yield (receiver, alert, labels) for each notification. Also serve the proxy's metrics."""
    received = []

    async def receive(request):
        for alert in (await request.json())["alerts"]:
            labels = alert["labels"]
            received.append((request.match_info["receiver"], labels["alertname"], labels))
        return web.Response()

    async def metrics(_request):
        return web.Response(text=ProxyMetrics([team.name], team.server.sample).render().decode())

    application = web.Application()
    application.add_routes([web.post("/{receiver}", receive), web.get("/metrics", metrics)])
    runner = web.AppRunner(application, access_log=None)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", port).start()
    try:
        yield received
    finally:
        await runner.cleanup()


def start_alertmanager(executable, directory, port, receiver_port, team):
    text = (PROMETHEUS / "alertmanager.yml").read_text()
    config = yaml.safe_load(text.replace("5001", str(receiver_port)).replace("research", team))
    config["route"]["group_wait"] = "0s"
    (directory / "alertmanager.yml").write_text(yaml.safe_dump(config))
    command = [
        executable,
        f"--config.file={directory / 'alertmanager.yml'}",
        f"--storage.path={directory / 'alertmanager'}",
        f"--web.listen-address=127.0.0.1:{port}",
        "--cluster.listen-address=",
    ]
    return process(command, directory / "alertmanager.log")


def test_a_team_and_the_operators_are_notified(
    cluster, manager, provider, team, tmp_path, program, free_ports, run
):
    prometheus_port, alertmanager_port, port = free_ports(3)
    targets = [str(cluster.config.replicas[0].http), f"127.0.0.1:{port}"]

    def call(path="/v1/chat/completions"):
        return team.call(path, {"model": "mock", "messages": [], "max_tokens": 1}).status

    def spend_until(condition):
        while not condition(call()):
            assert len(provider.generations) < 500

    async def scenario():
        async with (
            start_receiver(port, team) as received,
            start_prometheus(
                program("prometheus"),
                tmp_path,
                cluster,
                prometheus_port,
                targets,
                alertmanager_port,
            ) as prometheus,
        ):

            async def expect(*wanted):
                await until(lambda: wanted in [each[:2] for each in received])
                return next(each[2] for each in received if each[:2] == wanted)

            assert await asyncio.to_thread(call) == 200
            budget = provider.bill() * 41 / 2
            await asyncio.to_thread(team.set_quota, budgets={"cost": "100/month"})
            await prometheus.wait_for_data(
                ["raftalloc_billed_cost_total", "count_over_time(raftalloc:replica:up[1m]) > 2"]
            )
            # The disk is the test machine's, and a backup is only overdue after an hour.
            assert not await prometheus.query(
                'ALERTS{alertname!~"Raftalloc(Disk.*|BackupOverdue)"}'
            )
            assert [each for each in received if "Disk" not in each[1]] == []

            await asyncio.to_thread(team.set_quota, budgets={"cost": f"{budget}/month"})
            await asyncio.to_thread(spend_until, lambda _: provider.bill() > budget * 88 / 100)
            assert (await expect(team.name, "RaftallocBudgetWarning"))["percent"] == "80"
            team.serve()
            provider.script = lambda: error_reply(400, details=[{"reason": "API_KEY_INVALID"}])
            assert await asyncio.to_thread(call, "/v1beta/models/mock:generateContent") == 502
            provider.script = lambda: None
            labels = await expect("operators", "RaftallocProviderKeyRejected")
            assert labels["upstream"] == team.name
            team.serve()
            await asyncio.to_thread(spend_until, lambda status: status != 200)
            assert (await expect(team.name, "RaftallocBudgetRefusing"))["quota"] == team.name
            await asyncio.to_thread(team.set_quota, budgets={"cost": "100/month"})
            await prometheus.wait_for_data(["absent(raftalloc_budget_refusal_age_seconds) > 0"])
            await check_dashboards(
                prometheus, [dashboards.proxy()], lambda: asyncio.to_thread(call)
            )

    executable = program("prometheus-alertmanager")
    with start_alertmanager(executable, tmp_path, alertmanager_port, port, team.name):
        run(scenario(), timeout=170)
