"""The UI server's checks, sign-in and cache, with a stand-in for the cluster."""

import asyncio
import re
import ssl
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import AsyncMock

import httpx2
import pytest
from typer.testing import CliRunner

from raftalloc.api.v1 import access_pb2, audit_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.cli.main import app
from raftalloc.client.client import Client
from raftalloc.errors import (
    Compacted,
    OutcomeUnknown,
    Overloaded,
    ReplicaFailed,
    Unauthenticated,
    Unavailable,
)
from raftalloc.security.https import HttpsCertificate
from raftalloc.web import actions, cache, queries, sessions, workflow_ending
from raftalloc.web.server import serve_ui
from tools.support.waiting import until


class FakeReplica:
    """Names the caller after its token. Its audit export fails after one part."""

    def __init__(self, token, calls, refused, closed):
        self.token, self.calls, self.refused, self.closed = token, calls, refused, closed

    async def unary(self, method, request, response_type, **_):
        self.calls.append(self.token)
        if self.token in self.refused:
            raise Unauthenticated("unknown token")
        if method.endswith("/Trends"):
            await asyncio.Event().wait()
        if method.endswith("/Export"):
            if request.cursor:
                raise Compacted(1, 2)
            return audit_pb2.AuditExportResponse(data=b"{}\n", cursor="next"), {}
        return access_pb2.WhoAmIResponse(principal=self.token or "own"), {}

    async def close(self):
        self.closed.append(self.token)


class Ui:
    def __init__(self, http, links, calls, refused, closed):
        self.http, self.links, self.calls = http, links, calls
        self.refused, self.closed = refused, closed

    @property
    def secret(self):
        return self.links[-1].partition("#secret=")[2]

    async def post(self, path, session="", **body):
        headers = {"Authorization": f"Session {session or 'none'}"}
        return (await self.http.post(f"/api/{path}", json=body, headers=headers)).json()

    async def sign_in(self, **credentials):
        return (await self.post("sign-in", **credentials))["data"]["session"]

    async def principal(self, session):
        reply = await self.post("query/identity", session)
        return reply["error"]["code"] if "error" in reply else reply["data"]["principal"]


@asynccontextmanager
async def served(certificate=None, verify=False):
    links, calls, refused, closed = [], [], {"bad"}, []

    def connect(token, *, stale):
        return Client(transport=FakeReplica(token, calls, refused, closed))

    async with serve_ui(connect, links.append, certificate=certificate):
        origin = re.match(r"https?://[^/]+", links[0])[0]
        async with httpx2.AsyncClient(
            base_url=origin, headers={"Origin": origin}, verify=verify, trust_env=False
        ) as http:
            yield Ui(http, links, calls, refused, closed)


def test_a_link_works_once_and_nothing_else_signs_in_as_the_command(run):
    async def scenario():
        async with served() as ui:
            secret = ui.secret
            session = await ui.sign_in(secret=secret)
            assert await ui.principal(session) == "own"
            assert ui.secret != secret
            for credentials in (
                {"secret": secret}, {"secret": ""}, {"secret": "é"},
                {"token": " "}, {"token": "bad"}, {},
            ):  # fmt: skip
                reply = await ui.post("sign-in", **credentials)
                assert reply["error"]["code"] == "Unauthenticated", credentials
            await ui.post("sign-out", session)
            for path in ("query/identity", "action/cordon", "export"):
                assert (await ui.post(path, session))["error"]["code"] == "Unauthenticated"

    run(scenario())


def test_pages_of_one_user_share_results_and_users_do_not(run):
    async def scenario():
        async with served() as ui:
            signed_in = [await ui.sign_in(token=token) for token in ("a", "a", "b")]
            ui.calls.clear()
            assert await asyncio.gather(*map(ui.principal, signed_in)) == ["a", "a", "b"]
            assert sorted(ui.calls) == ["a", "b"]

    run(scenario())


@pytest.mark.parametrize("path", ["query/identity", "query/forecast", "export"])
def test_refusal_closes_the_account_and_gives_every_session_the_reason(run, monkeypatch, path):
    monkeypatch.setattr(queries, "LIVE_SECONDS", -1)  # Every cached result is then an older one.
    identity = queries._QUERIES["identity"]._replace(seconds=0, seconds_max=0)
    monkeypatch.setitem(queries._QUERIES, "identity", identity)

    async def scenario():
        async with served() as ui:
            first, second, other = [await ui.sign_in(token=token) for token in "aab"]
            assert "data" in await ui.post("query/forecast", first)
            ui.calls.clear()
            ui.closed.clear()
            running = asyncio.create_task(ui.post("query/trends", second, last_ms=1))
            await until(lambda: ui.calls)
            ui.refused.add("a")
            arguments = {"format": "jsonl", "last_ms": 1} if path == "export" else {}
            replies = [await ui.post(path, first, **arguments), await running]
            assert set(ui.closed) == {"a"}
            ui.calls.clear()
            replies += [await ui.post("query/forecast", each) for each in (first, second)]
            errors = {(each["error"]["code"], each["error"]["message"]) for each in replies}
            assert errors == {("Unauthenticated", "unknown token")}
            assert ui.calls == []
            assert await ui.principal(other) == "b"

    run(scenario())


def test_sessions_expire_and_one_user_cannot_displace_another(run, monkeypatch):
    monkeypatch.setattr(sessions, "SESSIONS_PER_ACCOUNT_MAX", 2)
    monkeypatch.setattr(sessions, "SESSIONS_MAX", 3)

    async def scenario():
        async with served() as ui:
            ids = [await ui.sign_in(token=token) for token in "abbb"]
            monkeypatch.setattr(sessions, "SESSION_SECONDS", 0)
            assert [await ui.principal(each) for each in ids] == ["a", "Unauthenticated", "b", "b"]
            assert await ui.principal(await ui.sign_in(token="b")) == "Unauthenticated"

    run(scenario())


def test_host_and_origin_are_checked_and_every_response_has_the_policy(run):
    async def scenario():
        async with served() as ui:
            get, post = ui.http.get, ui.http.post
            etag = (await get("/static/app.js")).headers["ETag"]
            for status, response in (
                (200, await get("/fleet")),
                (200, await get("/", headers={"Host": "localhost:9"})),
                (200, await get("/", headers={"Host": "[::1]:9"})),
                (304, await get("/static/app.js", headers={"If-None-Match": etag})),
                (404, await get("/static/%2e%2e/server.py")),
                (403, await get("/", headers={"Host": "localhost.example"})),
                (403, await post("/api/sign-in", headers={"Origin": "http://127.0.0.1:9"})),
                (403, await post("/api/sign-in", headers={"Origin": "null"})),
                (413, await post("/api/sign-in", content=b" " * 70_000)),
            ):
                assert response.status_code == status, response.request
                assert "default-src 'none'" in response.headers["Content-Security-Policy"]

    run(scenario())


def test_bad_input_names_the_field(run):
    async def scenario():
        async with served() as ui:
            session = await ui.sign_in(token="a")
            for path, body, field in (
                ("query/nothing", {}, "query"),
                ("action/nothing", {}, "action"),
                ("query/allocation", {"id": "abc"}, "id"),
                ("query/allocation", {"id": 1e30}, "id"),
                ("query/allocations", {"state": ["x"]}, "state"),
                ("query/fleet", {"colour": 1}, "colour"),
                ("query/queue", {"search": 5}, "search"),
                ("query/trends", {"last_ms": "long"}, "last_ms"),
                ("query/try_request", {"resources": {"cpu": 1}}, "resources"),
                ("query/try_request", {"resources": {"cpu": "1"}, "count": "²"}, "count"),
                ("export", {"format": "xml", "last_ms": 1}, "format"),
            ):
                assert (await ui.post(path, session, **body))["error"]["field"] == field
            for content in (b"", b"[]", b"\xff", b"[" * 50_000, b'{"token": "\\ud800"}'):
                response = await ui.http.post("/api/sign-in", content=content)
                assert response.json()["error"]["field"] == "body"

    run(scenario())


def test_an_export_that_fails_midway_does_not_look_complete(run):
    async def scenario():
        async with served() as ui:
            session = await ui.sign_in(token="a")
            with pytest.raises(httpx2.RemoteProtocolError):
                await ui.post("export", session, format="jsonl", last_ms=1)

    run(scenario())


def test_https_accepts_only_tokens_and_the_names_of_its_certificate(run, tmp_path):
    cluster = LocalCluster.create(tmp_path, replicas=1)
    cluster.ensure_certificates()
    files = cluster.config.tls_files("n1")
    certificate = HttpsCertificate(Path(files.certificate), Path(files.key))

    async def scenario():
        async with served(certificate, ssl.create_default_context(cafile=files.ca)) as ui:
            assert re.fullmatch(r"https://127.0.0.1:\d+/", ui.links[0])
            with pytest.raises(httpx2.TransportError):
                await ui.http.get(ui.links[0].replace("https", "http"))
            assert "error" in await ui.post("sign-in", secret="")
            assert await ui.principal(await ui.sign_in(token="a")) == "a"
            assert (await ui.http.get("/", headers={"Host": "example"})).status_code == 403

    run(scenario())


@pytest.mark.parametrize(
    ("arguments", "remedy"),
    [
        (["--host", "0.0.0.0", "--port", "0"], "add --certificate and --key"),
        (["--certificate", "ui.pem"], "set both"),
        (["--certificate", "ui.pem", "--key", "ui-key.pem"], "cannot load ui.pem"),
    ],
)
def test_the_command_refuses_to_listen_unprotected(arguments, remedy, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    result = CliRunner().invoke(app, ["ui", *arguments])
    assert (result.exit_code, remedy in result.output) == (2, True), result.output


def test_the_cache_keeps_no_errors_and_backs_off_only_after_two_slow_runs(run, monkeypatch):
    monkeypatch.setattr(cache, "LIFETIME_FACTOR", 10_000)
    monkeypatch.setattr(cache, "EXTENSION_MAX", 10_000)
    outcomes = [Unavailable(), b"1", b"2", b"3", b"4", b"5"]

    async def fetch():
        await asyncio.sleep(0.01)
        if isinstance(outcome := outcomes.pop(0), Exception):
            raise outcome
        return cache.Fetched(outcome)

    async def scenario():
        results = cache.QueryCache()
        with pytest.raises(Unavailable):
            await results.get("key", 60, fetch)
        bodies = []
        for _ in range(3):
            bodies.append((await results.get("key", 0.01, fetch)).body)
            await asyncio.sleep(0.02)
        assert bodies == [b"1", b"2", b"2"]
        results.clear()
        for body in (b"3", b"4", b"5"):
            assert (await results.get("key", 0.01, fetch, seconds_max=0.01)).body == body
            await asyncio.sleep(0.02)

    run(scenario())


DOWN = "the cluster does not respond"
BUSY = "principal alice has reached its limit of 5 calls per second"


@pytest.mark.parametrize(
    ("path", "error", "message"),
    [
        ("action/cordon", Unavailable, f"{DOWN}; nothing was changed"),
        ("action/cordon", Overloaded, f"{BUSY}; nothing was changed"),
        ("action/cordon", OutcomeUnknown, f"{DOWN}; the change may have been applied"),
        ("action/cordon", ReplicaFailed, "a replica has failed; the change may have been applied"),
        ("action/preview_quota", OutcomeUnknown, DOWN),
        ("query/nodes", Unavailable, DOWN),
        ("query/nodes", Overloaded, BUSY),
    ],
)
def test_outage_message_names_no_method_or_attempts(run, monkeypatch, path, error, message):
    cause = BUSY if error is Overloaded else "connection refused"
    text = f"Allocator/OpenSession: gave up after 27 attempts; last error: {cause}"
    fail = AsyncMock(side_effect=error(text))
    monkeypatch.setattr(actions, "run", fail)
    monkeypatch.setattr(queries, "run", fail)

    async def scenario():
        async with served() as ui:
            return (await ui.post(path, await ui.sign_in(token="alice")))["error"]

    described = run(scenario())
    assert (described["message"], described["transient"]) == (message, True)
    assert "OpenSession" not in str(described)


def test_outage_while_a_workflow_ends_does_not_claim_that_nothing_changed(run, monkeypatch):
    listing = AsyncMock(side_effect=[([], [1]), Unavailable()])
    monkeypatch.setattr(workflow_ending, "_list_work", listing)
    with pytest.raises(OutcomeUnknown):
        run(workflow_ending.end_workflow(AsyncMock(), {"workflow_id": "w", "reason": "stop"}))
