"""A scoped tenant with a provider of its own, and two proxies without upstreams."""

import asyncio
import contextlib
import http.client
import itertools
import json

import jsonschema
import pytest

from raftalloc.client.client import Client
from raftalloc.errors import Rejected
from raftalloc.integrations.proxy.accounts import Accounts
from raftalloc.integrations.proxy.gateway import Gateway
from raftalloc.integrations.proxy.leases import routes
from raftalloc.integrations.proxy.server import ProxyServer
from tools.support.waiting import WAIT_TIMEOUT_S

DESCRIPTION = json.loads(routes.show_description().text)
_numbers = itertools.count()


def check_against_description(method, path, reply):
    template = routes._ID_IN_PATH.sub("{id}", path.partition("?")[0])
    operation = DESCRIPTION["paths"].get(template, {}).get(method.lower())
    if operation is None or reply.status == 204:
        return
    response = operation["responses"][str(reply.status)]
    if "$ref" in response:
        response = DESCRIPTION["components"]["responses"][response["$ref"].rpartition("/")[2]]
    schema = response["content"]["application/json"]["schema"]
    jsonschema.Draft202012Validator(schema | {"components": DESCRIPTION["components"]}).validate(
        reply
    )


class Reply(dict):
    """A JSON body, with `status` and `headers`."""

    @property
    def code(self):
        return self["error"]["code"]


@pytest.fixture(scope="module")
def proxy_ports(cluster, on_loop):
    def connect(token):
        return Client(cluster.endpoints, tls=cluster.tls, timeout=WAIT_TIMEOUT_S, token=token)

    async def start():
        gateways = [Gateway([], Accounts(connect, WAIT_TIMEOUT_S), wait=0) for _ in range(2)]
        servers = [ProxyServer(gateway, 100) for gateway in gateways]
        return gateways, servers, [await server.start("127.0.0.1", 0) for server in servers]

    async def stop():
        await asyncio.gather(*(server.drain(0) for server in servers))

    gateways, servers, ports = on_loop(start())
    yield ports
    on_loop(stop())
    assert [each.calls.used + each.buffered.used for each in gateways] == [0, 0]


class Tenant:
    """A quota, a principal and a provider of two units, all called `name`. Calls alternate proxies."""

    def __init__(self, manager, ports, role="agent", **binding):
        self.name = name = f"t{next(_numbers)}"
        self.kind = f"db_connections.{name}"
        self.url = f"http://127.0.0.1:{ports[0]}"
        self._ports = itertools.cycle(ports)
        manager.register_node(name, {self.kind: 2}, provider=True)
        manager.set_quota(name, {self.kind: 8})
        manager.bind_role(name, role, quota=name, **binding)
        self.token = manager.issue_token(name).secret

    def call(self, method, path, body=None, **headers):
        connection = http.client.HTTPConnection("127.0.0.1", next(self._ports), WAIT_TIMEOUT_S)
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        with contextlib.closing(connection):
            content = json.dumps(body) if isinstance(body, dict) else body
            connection.request(
                method, path, content, {"authorization": f"Bearer {self.token}"} | headers
            )
            response = connection.getresponse()
            reply = Reply(json.loads(response.read() or "{}"))
        reply.status, reply.headers = response.status, response.headers
        check_against_description(method, path, reply)
        return reply

    def acquire(self, amount=2, key=None, **fields):
        headers = {"Idempotency-Key": key} if key else {}
        body = {"resources": {self.kind: amount}} | fields
        return self.call("POST", "/-/allocations", body, **headers)

    def renew(self, reply):
        return self.call("POST", f"/-/allocations/{reply['id']}/renew")

    def read(self, reply):
        return self.call("GET", f"/-/allocations/{reply['id']}")

    def release(self, reply):
        return self.call("DELETE", f"/-/allocations/{reply['id']}").status

    def load(self):
        """Return the numbers of its allocations and pending requests."""
        (quota,) = self.call("GET", "/-/status")["quotas"]
        return quota["allocations"], quota["waiting"]


@pytest.fixture
def empty_queue(manager):
    """End the waiters of earlier tests. Positions count all tenants, so they would shift when one lapses."""
    for pending in manager.list_queue():
        with contextlib.suppress(Rejected):  # It has lapsed meanwhile.
            manager.terminate(pending.request_id, reason="its test has ended")


@pytest.fixture
def new_tenant(manager, proxy_ports, empty_queue, caplog):
    yield lambda **binding: Tenant(manager, proxy_ports, **binding)
    assert "a call failed" not in "".join(each.getMessage() for each in caplog.get_records("call"))


@pytest.fixture
def tenant(new_tenant):
    return new_tenant()


@pytest.fixture(scope="module")
def tenant_of_module(manager, proxy_ports):
    """A tenant for calls that change nothing."""
    return Tenant(manager, proxy_ports)
