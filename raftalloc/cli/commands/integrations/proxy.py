"""`raftalloc proxy`: serve leases, rate limits and budgets over HTTP."""

import sys
from contextlib import AsyncExitStack, closing, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
import uvloop

from raftalloc.cli import output
from raftalloc.cli.arguments import seconds_parser
from raftalloc.cli.connection import Connection, cluster_command
from raftalloc.cli.listening import ProbeAddress, load_certificate, naming_port, parse_probe_address
from raftalloc.cli.signals import shutdown_event
from raftalloc.client.client import Client
from raftalloc.integrations.proxy.accounts import Accounts
from raftalloc.integrations.proxy.call_log import CallLog
from raftalloc.integrations.proxy.gateway import OWN_NAME, Gateway
from raftalloc.integrations.proxy.options import parse_upstreams, parse_workflow_source
from raftalloc.integrations.proxy.server import ProxyServer
from raftalloc.runtime.memory import pace_garbage_collection, refreeze_gc
from raftalloc.server.transport.descriptors import raise_descriptor_limit
from raftalloc.server.transport.http import HttpServer
from raftalloc.telemetry import logs
from raftalloc.telemetry.proxy_metrics import ProxyMetrics

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.integrations.proxy.upstreams import Upstream

log = logs.get_logger(__name__)


@cluster_command
def proxy(
    connection: Connection,
    upstreams: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="NAME=URL",
            help="OpenAI-compatible or Anthropic APIs. Each is served at /NAME, under the limit NAME.",
        ),
    ] = None,
    api: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME=URL", help="Any other HTTP API, limited by requests. Repeatable."
        ),
    ] = None,
    api_key_env: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME=VARIABLE", help="Environment variable with a provider's key. Repeatable."
        ),
    ] = None,
    api_key_header: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME=HEADER",
            help="Header for that key. Default: the one that an LLM API needs, or else the caller's. Repeatable.",
        ),
    ] = None,
    allow_plaintext_key: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME",
            help="Send this upstream its key although its URL is http and not loopback. Repeatable.",
        ),
    ] = None,
    allow: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME=PATH",
            help="Also forward this path of an LLM API; * matches anything. Repeatable.",
        ),
    ] = None,
    model_limit: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME=MODEL=LIMIT",
            help="Use another rate limit for these models; * matches anything. The first match wins.",
        ),
    ] = None,
    workflow_from: Annotated[
        str | None,
        typer.Option(
            metavar="user|header:NAME",
            help="Bill each call to its end user as a workflow: OpenAI's or Anthropic's field, or a header.",
        ),
    ] = None,
    call_log: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            readable=False,
            help="Append a line of JSON for each call, served or refused. Rotation needs no signal.",
        ),
    ] = None,
    port: Annotated[
        int, typer.Option(min=0, max=65535, help="Port to listen on; 0 picks any.")
    ] = 8080,
    host: Annotated[
        str, typer.Option(help="Address to listen on. Beyond loopback, --certificate is required.")
    ] = "127.0.0.1",
    certificate: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Serve HTTPS with this PEM certificate.")
    ] = None,
    key: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Private key of --certificate.")
    ] = None,
    wait: Annotated[
        float,
        typer.Option(
            metavar="DURATION",
            parser=seconds_parser(0.0),
            help="Time that a call waits for its turn before it gets HTTP 429.",
        ),
    ] = 60.0,
    drain: Annotated[
        float,
        typer.Option(
            metavar="DURATION",
            parser=seconds_parser(0.0),
            help="Time for running calls to end after Ctrl-C or SIGTERM.",
        ),
    ] = 25.0,
    outage: Annotated[
        float,
        typer.Option(
            metavar="DURATION",
            parser=seconds_parser(0.0),
            help="Time to go on serving known callers, within their last balance, while the cluster is unreachable.",
        ),
    ] = 0.0,
    http: ProbeAddress = None,
) -> None:
    r"""Serve leases, rate limits and budgets over HTTP, for any language.

    Callers hold resources through /-/allocations. For an upstream, they change their base URL and use
    a raftalloc token as their API key, and the proxy adds the provider's key. It keeps no state, and
    several can run side by side.

    Examples:
      # Serve only leases, at http://127.0.0.1:8080/-/allocations
      raftalloc proxy
      # Serve OpenAI at http://127.0.0.1:8080/openai, with the key in a variable
      raftalloc proxy openai=https://api.openai.com \
        --api-key-env openai=OPENAI_API_KEY
      # Serve a local model under the rate limit llama, and log its end users
      raftalloc proxy llama=http://127.0.0.1:8000 --port 8081 \
        --call-log calls.jsonl --workflow-from user
    """
    configured = parse_upstreams(
        upstreams or (),
        api=api or (),
        api_key_env=api_key_env or (),
        api_key_header=api_key_header or (),
        allow_plaintext_key=allow_plaintext_key or (),
        allow=allow or (),
        model_limit=model_limit or (),
    )
    workflow_source = parse_workflow_source(workflow_from, configured)
    https = load_certificate(certificate, key)
    probes = parse_probe_address(http)
    tls = connection.tls()

    def connect(token: str) -> Client:
        return Client(connection.endpoints, tls=tls, timeout=connection.timeout, token=token)

    async def serve(records: CallLog | None) -> None:
        await connect("").close()  # Reports invalid endpoints before listening.
        accounts = Accounts(connect, connection.timeout, outage)
        gateway = Gateway(configured, accounts, wait, workflow_source)
        connections_max = raise_descriptor_limit() // 2  # A call takes two sockets.
        server = ProxyServer(gateway, connections_max, records)
        metrics = ProxyMetrics([OWN_NAME, *(each.name for each in configured)], server.sample)
        monitoring = HttpServer(metrics=metrics.render, health=str, ready=server.problem)
        async with AsyncExitStack() as stack:
            shutdown = stack.enter_context(shutdown_event())
            stack.push_async_callback(monitoring.close)
            stack.push_async_callback(server.drain, drain)
            if probes:
                with naming_port("--http", probes.host, probes.port):
                    await monitoring.start(probes.host, probes.port)
            with naming_port("--port", host, port):
                bound = await server.start(host, port, https)
            logs.configure("info", "json" if connection.as_json else "console")
            refreeze_gc()
            pace_garbage_collection()
            name = f"[{host}]" if ":" in host else host
            origin = f"{'https' if https else 'http'}://{name}:{bound}"
            _announce(origin, configured, as_json=connection.as_json)
            await shutdown.wait()
            log.info("draining", calls=gateway.calls.used, seconds=drain)

    with closing(CallLog(call_log)) if call_log else nullcontext() as records:
        # asyncio's own loop would take 256 KiB for each TLS connection.
        uvloop.run(serve(records))


def _announce(origin: str, upstreams: Sequence[Upstream], *, as_json: bool) -> None:
    if as_json:
        urls = {each.name: str(each.url) for each in upstreams}
        output.show_json({"url": origin, "upstreams": urls}, line=True)
    else:
        for each in upstreams:
            note = "" if each.key else ", without a key"
            output.print_line(f"forwarding {origin}/{each.name} to {each.url}{note}")
        output.print_line(f"serving leases at {origin}/-/allocations")
    sys.stdout.flush()
