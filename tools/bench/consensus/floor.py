"""Lower bounds on latency: one fdatasync, and a loopback round trip with and without TLS."""

import asyncio
import json
import os
import ssl
import sys
import tempfile
import time
from dataclasses import astuple
from pathlib import Path
from typing import Any, Final

from raftalloc.security.files import TlsFiles
from tools.bench.figures import Figures, quantiles_ms
from tools.bench.registry import Bench, Context
from tools.bench.support.children import Child, serve_commands
from tools.support.certificates import Authority

NAME: Final = "floor"
SYNC_BYTES: Final = {"fdatasync_200B": 200, "fdatasync_64KB": 65_536}
_FILE_BYTES: Final = 64 << 20
_MESSAGE: Final = bytes(100)


async def measure(context: Context) -> None:
    for _ in range(context.runs):
        await measure_once(context)


async def measure_once(context: Context) -> None:
    """Measure each figure once. Other benchmarks call this to get a baseline from the same minute."""
    seconds = min(context.seconds, 1.0)
    for name, size in SYNC_BYTES.items():
        p50, p99 = quantiles_ms(_syncs(context.directory / "floor", size, seconds))
        context.figures.add(NAME, f"{name}_p50", p50, "ms")
        context.figures.add(NAME, f"{name}_p99", p99, "ms")
    certs = Path(tempfile.mkdtemp(prefix="floor-certs-", dir=context.directory))
    authority = Authority(certs, "tests")  # a new one each time
    files = authority.replica("a")
    log = context.directory / "floor.log"
    echo = await Child.start("tools.bench.consensus.floor", log, tls=astuple(files))
    try:
        ports = await echo.call("ports")
        for name, tls, port in zip(("bare", "tls"), (None, files), ports, strict=True):
            p50, p99 = quantiles_ms(await _round_trips(port, seconds, tls))
            context.figures.add(NAME, f"round_trip_{name}_p50", p50, "ms")
            context.figures.add(NAME, f"round_trip_{name}_p99", p99, "ms")
    finally:
        await echo.stop()


def _syncs(path: Path, size: int, seconds: float) -> list[float]:
    """Write `size` bytes at a time to a preallocated file, syncing after each write."""
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o644)
    content, latencies, at = bytes(size), [], 0
    try:
        os.posix_fallocate(descriptor, 0, _FILE_BYTES)
        os.fsync(descriptor)
        until = time.perf_counter() + seconds
        while (began := time.perf_counter()) < until:
            os.pwrite(descriptor, content, at)
            os.fdatasync(descriptor)
            latencies.append(time.perf_counter() - began)
            at = (at + size) % (_FILE_BYTES - size)
    finally:
        os.close(descriptor)
        path.unlink()
    return latencies


class _Echo(asyncio.Protocol):
    """Echoes its input."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._transport.write(data)


class _Pinger(asyncio.Protocol):
    """Sends the next message when the previous one has been echoed, until the time is up."""

    def __init__(self, seconds: float) -> None:
        self.latencies: list[float] = []
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._until = time.perf_counter() + seconds
        self._received = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        self._send()

    def data_received(self, data: bytes) -> None:
        self._received += len(data)
        if self._received == len(_MESSAGE):
            self.latencies.append(time.perf_counter() - self._sent_at)
            self._send()

    def _send(self) -> None:
        self._received, self._sent_at = 0, time.perf_counter()
        if self._sent_at > self._until:
            self.done.set_result(None)
        else:
            self._transport.write(_MESSAGE)


async def _round_trips(port: int, seconds: float, tls: TlsFiles | None) -> list[float]:
    loop = asyncio.get_running_loop()
    transport, pinger = await loop.create_connection(
        lambda: _Pinger(seconds),
        "127.0.0.1",
        port,
        ssl=_context(ssl.PROTOCOL_TLS_CLIENT, tls) if tls else None,
    )
    await pinger.done
    transport.close()
    return pinger.latencies


def _context(protocol: int, files: TlsFiles) -> ssl.SSLContext:
    """Create a context for mutual TLS 1.3, as replicas use it."""
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(cafile=files.ca)
    context.load_cert_chain(files.certificate, files.key)
    return context


async def main(options: dict[str, Any]) -> None:
    """Run the echo server."""
    loop = asyncio.get_running_loop()
    tls = _context(ssl.PROTOCOL_TLS_SERVER, TlsFiles(*options["tls"]))
    servers = [
        await loop.create_server(_Echo, "127.0.0.1", 0, ssl=context) for context in (None, tls)
    ]

    async def handle(_command: str, _arguments: dict[str, Any]) -> Any:
        return [server.sockets[0].getsockname()[1] for server in servers]

    await serve_commands(handle)
    for server in servers:
        server.close()


def relate_rate(figures: Figures, label: str, bench: str, figure: str) -> None:
    """Express a rate as operations per sync and per round trip."""
    for name, baseline in (
        ("fdatasync of 64 KB", "fdatasync_64KB_p50"),
        ("round trip in TLS", "round_trip_tls_p50"),
    ):
        rate, latencies = figures.median(bench, figure), figures.median(NAME, baseline)
        if rate and latencies:
            figures.ratios[f"{label} / {name}"] = round(rate * latencies / 1000, 1)


def relate_time(
    figures: Figures, label: str, done: tuple[str, str], *, syncs: int, trips: int
) -> None:
    """Compare a latency with the sum of the steps that it must include."""
    baseline = (
        (syncs, "fdatasync", "fdatasync_200B_p50"),
        (trips, f"round trip{'s' if trips > 1 else ''} in TLS", "round_trip_tls_p50"),
    )
    terms = " + ".join(f"{count} {name}" for count, name, _ in baseline if count)
    figures.relate(
        f"{label} / ({terms})", done, [(NAME, each, count) for count, _, each in baseline]
    )


def relate(_figures: Figures) -> None:
    """These figures are baselines, and have no ratios of their own."""


BENCH: Final = Bench(NAME, "one fdatasync, and a round trip over loopback", measure, relate)

if __name__ == "__main__":
    asyncio.run(main(json.loads(sys.argv[1])))
