"""Command hooks, and webhooks against a local HTTP server."""

import asyncio
import json
import threading
import time
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import psutil
import pytest

from raftalloc.errors import InvalidRequest
from raftalloc.integrations.autoscale.hooks import CommandHook, HookFailed, NodeChange, Webhook

CHANGE = NodeChange("create", "p-1", "p", {"cpu": "2"}, ["A100"], {"zone": "$(touch owned); `x`"})


def call(hook, timeout=30):
    async def main():
        await asyncio.wait_for(hook(CHANGE), timeout)

    asyncio.run(main())


def test_command_gets_the_change_as_data(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    names = "$RAFTALLOC_ACTION $RAFTALLOC_NODE_ID $RAFTALLOC_POOL $RAFTALLOC_ENDPOINTS"
    call(CommandHook(f'cat >input; echo "{names}" >env', ["a:1", "b:2"]))
    assert (tmp_path / "env").read_text() == "create p-1 p a:1,b:2\n"
    assert json.loads((tmp_path / "input").read_text())["attributes"] == CHANGE.attributes
    assert not (tmp_path / "owned").exists()


def test_failed_command_quotes_the_end_of_its_output_without_control_characters():
    with pytest.raises(HookFailed, match=r"exited with 3: .* no \?\[1mquota$") as caught:
        call(CommandHook(r"seq 10000; printf 'no \033[1mquota' >&2; exit 3", []))
    assert len(str(caught.value)) < 400


def test_hanging_command_is_killed_with_its_children(tmp_path):
    pid_file = tmp_path / "pid"

    async def main():
        running = asyncio.create_task(
            CommandHook(f"sleep 600 & echo $! >{pid_file}; wait", [])(CHANGE)
        )
        while not (pid_file.exists() and pid_file.read_text()):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        running.cancel()
        await asyncio.wait([running])

    asyncio.run(main())
    with suppress(psutil.NoSuchProcess):
        child = psutil.Process(int(pid_file.read_text()))
        assert child.status() == psutil.STATUS_ZOMBIE or child.wait(30) is None


@contextmanager
def server(respond):
    received = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers["Content-Length"]))
            received.append((self.path, self.headers, json.loads(body)))
            with suppress(OSError):
                respond(self.wfile)

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as listening:
        thread = threading.Thread(target=listening.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"http://127.0.0.1:{listening.server_port}/nodes?a=1", received
        finally:
            listening.shutdown()
            thread.join()


def test_webhook_posts_the_change_with_its_token():
    with server(lambda out: out.write(b"HTTP/1.0 202 OK\r\n\r\n")) as (url, received):
        call(Webhook(url, 30, "secret"))
    ((path, headers, body),) = received
    assert (path, body["node_id"], body["gpus"]) == ("/nodes?a=1", "p-1", ["A100"])
    assert (headers["Authorization"], headers["Idempotency-Key"]) == ("Bearer secret", "create:p-1")


@pytest.mark.parametrize(
    ("response", "message"),
    [
        (b"HTTP/1.0 500 Error\r\n\r\nno\ncapacity", "status 500: no capacity"),
        (b"HTTP/1.0 307 Moved\r\nLocation: /elsewhere\r\n\r\n", "status 307"),
        (b"not HTTP\r\n", "BadStatusLine"),
        (b"", "RemoteDisconnected"),
    ],
)
def test_webhook_failure(response, message):
    with server(lambda out: out.write(response)) as (url, received):
        with pytest.raises(HookFailed, match=message):
            call(Webhook(url, 30))
        assert len(received) == 1


@pytest.mark.slow
def test_webhook_that_trickles_forever_is_cut_off():
    def trickle(out):
        while out.write(b"H"):
            time.sleep(0.01)

    # `asyncio.run` returns only once the request's thread has ended.
    with server(trickle) as (url, _), pytest.raises(TimeoutError):
        call(Webhook(url, 600), timeout=0.5)


@pytest.mark.parametrize(
    ("url", "token", "field"),
    [
        ("provisioner/nodes", "", "webhook"),
        ("file:///nodes", "", "webhook"),
        ("http://localhost:port/", "", "webhook"),
        ("http://localhost/a b", "", "webhook"),
        ("http://user:password@localhost/", "", "webhook"),
        ("http://localhost/", "a\r\nHost: b", "RAFTALLOC_WEBHOOK_TOKEN"),
    ],
)
def test_bad_webhook_settings(url, token, field):
    with pytest.raises(InvalidRequest) as caught:
        Webhook(url, 1, token)
    assert caught.value.field == field
