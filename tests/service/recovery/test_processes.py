"""The documented recovery procedure, on three replica processes with planted exceptions."""

import asyncio
import json
import re
import shlex

import pytest
from typer.testing import CliRunner

from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.cli.main import app
from tests.cluster.support import run_cli
from tests.service.recovery import faults
from tools.support.metrics import fetch_metrics
from tools.support.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.heavy, pytest.mark.timeout(400)]

OPTION = "RAFTALLOC_RECOVERY_PAUSE_AT"
QUEUED = 7  # The exit code of a request that waits.


class FaultyCluster(LocalCluster):
    fixed: tuple[str, ...] = ()
    """Replicas that run without the planted exceptions."""

    def program(self, replica_id):
        module, *arguments = super().program(replica_id)
        return module if replica_id in self.fixed else faults.__name__, *arguments

    async def cli(self, line, exit_code=0):
        words = [*shlex.split(line), "--endpoint", ",".join(map(self.endpoint, self.running()))]
        result = await asyncio.to_thread(CliRunner().invoke, app, words, catch_exceptions=False)
        assert exit_code in (result.exit_code, None), result.output
        return " ".join(result.output.split())

    async def wait_for_crash(self):
        """Wait until the quorum is lost, stop the rest, and return the fatal error and its index."""
        await until(lambda: len(self.running()) < 2)
        await self.stop()
        markers = [json.loads(path.read_text()) for path in self.directory.rglob("stopped.json")]
        latest = max(markers, key=lambda marker: marker["index"])
        assert f"{OPTION}={latest['index']}," in latest["reason"]
        return latest["reason"], latest["index"]

    async def wait_for_pause(self, index):
        """Wait until every running replica has caught up and reports this paused index."""
        while True:
            leader = await self.wait_leader()
            committed = (await self.status(leader)).commit_index
            statuses = await self.statuses()
            if all(
                getattr(statuses[name], "paused_index", None) == index
                and statuses[name].applied_index >= committed
                for name in self.running()
            ):
                return
            await asyncio.sleep(0.1)

    def metrics(self):
        return fetch_metrics(self.config, "n1")


async def recover_from_timer(cluster, monkeypatch):
    """n3 lacks the option."""
    await cluster.cli("reservation create nightly cpu=1 --start +2s --duration 1h")
    error, index = await cluster.wait_for_crash()
    (reservation,) = re.findall(r"a timer of reservation (\d+)", error)
    cluster.start("n3")
    monkeypatch.setenv(OPTION, str(index))
    cluster.start("n1", "n2")
    await cluster.wait_for_pause(index)

    outputs = [
        await cluster.cli(line, 1)
        for line in ("status --strict", "explain cpu=1", "submit cpu=1 --agent new", "admin resume")
    ]
    assert "RECOVERY MODE" in outputs[0]
    assert "SCHEDULING_PAUSED" in outputs[1]
    assert "raftalloc admin resume" in outputs[2]
    assert f"reservation {reservation}" in outputs[3]
    assert f"raftalloc_scheduling_paused_index {index}.0" in cluster.metrics()

    await cluster.cli(f"allocation terminate {reservation} --reason bug")
    await cluster.cli("admin resume")
    await cluster.wait_for_pause(0)


async def recover_from_admission(cluster, monkeypatch):
    """n3 is down throughout, and returns with a release that could apply the skipped entry."""
    await cluster.kill("n3")
    await cluster.wait_leader(other_than="n3")
    await cluster.cli("node cordon box")
    await cluster.cli(f"submit cpu=1 --agent {faults.POISON} --wait 1h", QUEUED)
    await cluster.cli("submit cpu=2 --agent patient --wait 1h", QUEUED)
    await cluster.cli("node uncordon box --timeout 2s", None)
    error, index = await cluster.wait_for_crash()
    (request,) = re.findall(rf"request (\d+) of agent {faults.POISON}", error)
    monkeypatch.setenv(OPTION, str(index))
    cluster.start("n1", "n2")
    await cluster.wait_for_pause(index)

    await cluster.cli("node uncordon box")
    await cluster.cli(f"allocation terminate {request} --reason bug")
    await cluster.cli("admin resume")
    monkeypatch.delenv(OPTION)
    cluster.fixed = ("n3",)
    cluster.start("n3")
    await cluster.wait_for_pause(0)


def test_cluster_recovers_from_faults_in_a_timer_and_in_admission(
    run, tmp_path, monkeypatch, request
):
    monkeypatch.setenv("PYTHONPATH", str(request.config.rootpath))
    settings = {"storage": {"event_store": "inline"}}

    async def scenario():
        async with FaultyCluster.create(tmp_path, any_ports=True, settings=settings) as cluster:
            monkeypatch.setenv("RAFTALLOC_TLS_DIRECTORY", cluster.config.tls.directory)
            cluster.start()
            await cluster.wait_for_pause(0)
            await cluster.cli("node register box cpu=8")
            await cluster.cli("submit cpu=1 --agent acknowledged")
            await recover_from_timer(cluster, monkeypatch)
            await recover_from_admission(cluster, monkeypatch)

            status = await cluster.cli("status --digest --strict")
            assert "2 live, 0 waiting" in status
            digests = re.findall(r"n\d at (\d+: \w+ \w+), invariants ok", status)
            assert digests == digests[:1] * 3 != []
            allocations = await cluster.cli("allocation list --json")
            assert set(re.findall(r'"agent_id": "(\w+)"', allocations)) == {
                "acknowledged",
                "patient",
            }
            trail, endpoint = tmp_path / "trail.jsonl", cluster.endpoint("n3")
            for words in (("export", trail), ("verify", trail, "--live")):
                code, _, errors = await run_cli(cluster, "audit", *words, "-e", endpoint)
                assert code == 0, errors
            events = re.findall(r'"event": ?"Scheduling(\w+)"', trail.read_text())
            assert events == ["Paused", "Resumed"] * 2

    run(scenario(), timeout=380)
