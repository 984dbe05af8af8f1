"""A proxy on a thread of the test process, between one real replica and the mock provider."""

import asyncio
import contextlib
import http.client
import importlib
import itertools
import json
import math

import pytest
import uvloop
from yarl import URL

from raftalloc import SyncResourceManager
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.client import Client
from raftalloc.client.stubs.generated import AccessService
from raftalloc.client.stubs.throttle import ThrottleService
from raftalloc.errors import Unavailable
from raftalloc.integrations.llm import call
from raftalloc.integrations.proxy.accounts import Accounts
from raftalloc.integrations.proxy.call_log import CallLog
from raftalloc.integrations.proxy.gateway import Gateway
from raftalloc.integrations.proxy.options import parse_workflow_source
from raftalloc.integrations.proxy.server import ProxyServer
from raftalloc.integrations.proxy.upstreams import Upstream
from tests.integrations.llm.support import NO_ROOTS, PROMPT, ScriptedProvider, base_url, eventually
from tests.integrations.proxy.routes import Routes
from tools.support.background_loop import running_in_background
from tools.support.mock_provider.account import price_table
from tools.support.waiting import WAIT_TIMEOUT_S

_numbers = itertools.count()


@pytest.fixture(scope="module")
def on_loop():
    """Return a function that runs a coroutine on a background loop."""
    with running_in_background(uvloop.new_event_loop()) as loop:
        yield lambda work: asyncio.run_coroutine_threadsafe(work, loop).result(WAIT_TIMEOUT_S)


@contextlib.contextmanager
def running_cluster(directory, on_loop):
    cluster = LocalCluster.create(directory, replicas=1, any_ports=True)
    try:
        cluster.start()
        on_loop(cluster.wait_leader())
        yield cluster
    finally:
        on_loop(cluster.stop())


def manager_of(cluster):
    return SyncResourceManager(endpoints=cluster.endpoints, tls=cluster.tls, timeout=WAIT_TIMEOUT_S)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, on_loop):
    with running_cluster(tmp_path_factory.mktemp("cluster"), on_loop) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def manager(cluster):
    with manager_of(cluster) as manager:
        yield manager


@pytest.fixture(autouse=True)
def _no_hidden_reasoning(monkeypatch):
    """Keep a pause of the machine out of the bill of an interrupted stream."""
    monkeypatch.setattr(call, "SILENCE_SECONDS", math.inf)


@pytest.fixture
def provider():
    with ScriptedProvider() as server:
        server.key = "sk-provider-0123456789"
        yield server
        server.resume.set()


class Team:
    """A quota, a scoped principal, a priced limit and an upstream, all called `name`."""

    def __init__(self, cluster, manager, provider, on_loop, stack):
        self.name = name = f"team{next(_numbers)}"
        self._cluster, self._manager, self._provider = cluster, manager, provider
        self._on_loop, self._stack = on_loop, stack
        self.set_quota()
        self.set_limit()
        manager.update_prices(token_rates={name: price_table()})
        manager.bind_role(name, "agent", quota=name)
        self.token = manager.issue_token(name)
        self.serve()

    def serve(
        self,
        *,
        wait=WAIT_TIMEOUT_S,
        connections=100,
        certificate=None,
        outage=0,
        call_log=None,
        workflow_from=None,
        **upstream,
    ):
        """Start a proxy, to which later calls go."""
        upstream = {"url": URL(self._provider.url), "key": self._provider.key} | upstream

        def connect(token):
            cluster = self._cluster
            return Client(cluster.endpoints, tls=cluster.tls, timeout=WAIT_TIMEOUT_S, token=token)

        async def start():
            accounts = Accounts(connect, WAIT_TIMEOUT_S, outage)
            source = parse_workflow_source(workflow_from, ())
            self.gateway = Gateway([Upstream(self.name, **upstream)], accounts, wait, source)
            self.server = ProxyServer(self.gateway, connections, call_log)
            self.port = await self.server.start("127.0.0.1", 0, certificate)

        self._on_loop(start())
        self._stack.callback(self.drain, self.server)
        self.url = f"http://127.0.0.1:{self.port}/{self.name}"

    def drain(self, server=None):
        self._on_loop((server or self.server).drain(0))

    def set_limit(self, **rates):
        self._manager.set_rate_limit(self.name, **{"requests": "1000/s"} | rates)

    def set_quota(self, **rules):
        self._manager.set_quota(self.name, {}, **rules)

    def cost(self, by="team"):
        return self._manager.analyze_cost(by, quota=self.name)

    def expect_cost(self, exact, estimated=0):
        def read():
            report = self.cost()
            return report.total - report.estimated, report.estimated

        eventually(read, pytest.approx((float(exact), estimated), abs=1e-6))

    def client(self, sdk=None, **options):
        sdk = sdk or importlib.import_module("openai")
        client = sdk.Client(
            base_url=base_url(sdk, self.url),
            http_client=sdk.DefaultHttpxClient(verify=NO_ROOTS, trust_env=False),
            **{"api_key": self.token.secret} | options,
        )
        return self._stack.enter_context(client)

    def send(self, path="/v1/chat/completions", body=PROMPT, method="POST", prefix=None, **headers):
        """Send a request exactly as written, and return its connection."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=WAIT_TIMEOUT_S)
        self._stack.callback(connection.close)
        headers = {"authorization": f"Bearer {self.token.secret}"} | headers
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        body = json.dumps(body).encode() if isinstance(body, dict) else body
        prefix = f"/{self.name}" if prefix is None else prefix
        connection.request(method, prefix + path, body, headers)
        return connection

    def call(self, *arguments, **options):
        response = self.send(*arguments, **options).getresponse()
        response.text = response.read().decode()
        return response


@pytest.fixture
def team(cluster, manager, provider, on_loop, caplog):
    with contextlib.ExitStack() as stack:
        yield (team := Team(cluster, manager, provider, on_loop, stack))
    assert team.gateway.calls.used == team.gateway.waiting.used == team.gateway.buffered.used == 0
    assert team.gateway.answers.used == 0
    log = "".join(each.getMessage() for each in caplog.get_records("call"))
    assert not [each for each in ("a call failed", "sk-provider", team.token.secret) if each in log]


class LogFile:
    """A call log, and a reader of its records."""

    def __init__(self, path):
        self.path, self.writer = path, CallLog(path)

    def wait(self, count):
        """Return the records, once there are exactly this many."""
        eventually(lambda: self.path.exists() and self.path.read_text().count("\n"), count)
        return [json.loads(line) for line in self.path.read_text().splitlines()]


@pytest.fixture
def log(team, tmp_path):
    """Give the team a proxy with a call log."""
    log = LogFile(tmp_path / "calls.jsonl")
    with contextlib.closing(log.writer):
        team.serve(call_log=log.writer)
        yield log


@pytest.fixture
def routes(team, cluster, manager, provider):
    with contextlib.ExitStack() as stack:
        yield Routes(team, cluster, manager, provider, stack)


@pytest.fixture
def outage(monkeypatch):
    """Return a list. While it is not empty, the proxy's token requests and token checks fail and are added to it."""
    is_down = []

    def cut(owner, name):
        working = getattr(owner, name)

        async def method(*arguments, **options):
            if is_down:
                is_down.append(name)
                await asyncio.sleep(0.01)
                raise Unavailable("no replica answers")
            return await working(*arguments, **options)

        monkeypatch.setattr(owner, name, method)

    cut(ThrottleService, "draw")
    cut(AccessService, "who_am_i")
    return is_down
