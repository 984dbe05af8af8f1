"""The provider's own bill agrees with raftalloc's, while workers, a proxy and the leader are killed."""

import contextlib
import json
import os
import subprocess
import sys
import threading
import time

import pytest

from raftalloc.cli.local_cluster import LocalCluster
from tests.integrations.llm.support import eventually, money
from tests.integrations.proxy import billed_worker
from tests.integrations.proxy.conftest import manager_of
from tools.support.mock_provider.account import Generation, price_table
from tools.support.mock_provider.server import MockProvider
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.heavy]

STATED_LOSS = 0.10
PATIENCE_S = 0.3
# Each group of callers has a model of its own, and so a line in both bills.
GROUPS = ("pool", "threads", "tasks", "killed_proxy", "steady_proxy", "impatient")


class Provider(MockProvider):
    """Finishes and charges for every call, whether or not its caller waits."""

    def __init__(self):
        super().__init__()
        self.impatient_have_gone = threading.Event()

    def respond(self, path, request):
        reply = super().respond(path, request)
        if request["model"] == "impatient":
            self.impatient_have_gone.wait()
        time.sleep(0.05)
        return reply


class Site:
    """Three replicas, a team with a budget, and the processes that a test starts."""

    def __init__(self, directory, cluster, manager, provider, stack):
        self._directory, self._provider, self._stack = directory, provider, stack
        self._manager = manager
        manager.set_rate_limit("llm", requests="1000/s")
        manager.update_prices(token_rates={"llm": dict.fromkeys(GROUPS, price_table()["mock"])})
        manager.set_quota("team", budgets={"cost": "1000000/30d"})
        manager.bind_role("team", "agent", quota="team")
        self._token = manager.issue_token("team").secret
        self._environment = os.environ | {
            "RAFTALLOC_ENDPOINTS": ",".join(cluster.endpoints),
            "RAFTALLOC_TLS_CA": cluster.tls.ca,
            "RAFTALLOC_TLS_CERTIFICATE": cluster.tls.certificate,
            "RAFTALLOC_TLS_KEY": cluster.tls.key,
            "RAFTALLOC_TOKEN": self._token,
            "PROVIDER_KEY": provider.key,
        }

    def _start(self, *arguments, **options):
        command = [sys.executable, "-m", *arguments]
        process = subprocess.Popen(command, env=self._environment, **options)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def start_proxy(self):
        upstream = [f"llm={self._provider.url}", "--api-key-env", "llm=PROVIDER_KEY"]
        arguments = [billed_worker.__name__, "proxy", *upstream, "--port", "0", "--json"]
        process = self._start(*arguments, stdout=subprocess.PIPE)
        process.url = json.loads(process.stdout.readline())["url"]
        return process

    def start_worker(self, kind, group, proxy=None, **options):
        job = {
            "model": group,
            "url": f"{proxy.url}/llm/v1" if proxy else f"{self._provider.url}/v1",
            "key": self._token if proxy else self._provider.key,
            "is_direct": proxy is None,
            "answers": str(self._directory / group),
            "stop": str(self._directory / "stop"),
        }
        return self._start(billed_worker.__name__, kind, json.dumps(job | options))

    def answers(self, group):
        """Return the provider's records of the calls whose answers reached their callers."""
        path = self._directory / group
        names = path.read_text().split() if path.exists() else []
        return [self._provider.generations[each] for each in names]

    def await_answers(self, *groups):
        for group in groups:
            wanted = len(self.answers(group)) + 10
            eventually(lambda: len(self.answers(group)) >= wanted)  # noqa: B023

    def await_contact(self, group):
        """Wait until a group's process has had a reply from the present leader."""
        # A second new report shows that the reply to the first has arrived.
        for _ in range(2):
            billed, _ = self.bill(group)
            eventually(lambda: self.bill(group)[0] > billed)  # noqa: B023

    def stop_workers(self):
        (self._directory / "stop").touch()

    def bill(self, group):
        """Return the exact and the estimated part of a group's bill."""
        report = self._manager.analyze_cost("model", quota="team")
        line = next(each for each in report.groups if each.group.endswith(group))
        return line.total - line.estimated, line.estimated


@pytest.fixture
def replicas(tmp_path, on_loop):
    settings = {"raft": {"election_min_ms": 4000, "election_max_ms": 6000}}  # For a busy machine.
    cluster = LocalCluster.create(tmp_path / "cluster", any_ports=True, settings=settings)
    try:
        cluster.start()
        on_loop(cluster.wait_leader())
        yield cluster
    finally:
        on_loop(cluster.stop())


@pytest.mark.timeout(600)
def test_bills_agree_to_the_stated_loss(replicas, on_loop, tmp_path):
    with contextlib.ExitStack() as stack:
        provider = stack.enter_context(Provider())
        stack.callback(provider.impatient_have_gone.set)
        provider.key = "sk-provider-0123456789"
        stored = Generation(billed_worker.STORED_ID, "none", "", 300_000)
        provider.generations[stored.id] = stored
        manager = stack.enter_context(manager_of(replicas))
        site = Site(tmp_path, replicas, manager, provider, stack)
        assert site.start_worker("processes", "pool").wait(3 * WAIT_TIMEOUT_S) == 0

        doomed_proxy, proxy = site.start_proxy(), site.start_proxy()
        doomed = {
            "threads": [site.start_worker("threads", "threads")],
            "tasks": [site.start_worker("tasks", "tasks")],
            "killed_proxy": [
                doomed_proxy,
                site.start_worker("threads", "killed_proxy", doomed_proxy),
            ],
        }
        survivors = [
            site.start_worker("threads", "steady_proxy", proxy),
            site.start_worker("threads", "impatient", proxy, timeout=PATIENCE_S),
        ]
        site.await_answers(*doomed, "steady_proxy")
        eventually(lambda: provider.bill("impatient") > 0)
        on_loop(replicas.kill(leader := on_loop(replicas.wait_leader())))
        on_loop(replicas.wait_leader(other_than=leader))
        for group, processes in doomed.items():
            site.await_contact(group)  # A process that dies during an outage can lose more.
            site.await_answers(group)
            for process in processes:
                process.kill()
        site.stop_workers()
        assert [each.wait(WAIT_TIMEOUT_S) for each in survivors] == [0, 0]
        provider.impatient_have_gone.set()

        assert (len(site.answers("pool")), site.answers("impatient")) == (6, [])
        # The holds of the dead processes must expire before their estimates can be checked.
        eventually(lambda: manager.get_quota_usage("team").budgets[0].committed, 0)
        for group in ("pool", "steady_proxy", "impatient"):
            eventually(lambda: site.bill(group), (money(provider.bill(group)), money(0)))  # noqa: B023
        for group in doomed:
            exact, estimated = site.bill(group)
            delivered = float(sum(each.cost for each in site.answers(group)))
            assert delivered - STATED_LOSS <= exact <= float(provider.bill(group)) + 1e-6, group
            dearest = float(max(each.cost for each in site.answers(group)))
            assert estimated <= billed_worker.LANES * dearest + STATED_LOSS, "only running calls"
        total = manager.analyze_cost(quota="team").total
        assert manager.get_quota_usage("team").budgets[0].spent == money(total)
