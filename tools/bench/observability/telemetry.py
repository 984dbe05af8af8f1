"""CPU cost of tracing a call and of a metrics scrape, on an embedded replica."""

import time
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final
from unittest.mock import patch

from opentelemetry.exporter.otlp.proto.common.trace_encoder import encode_spans
from opentelemetry.sdk.trace import TracerProvider, sampling
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult

from raftalloc.api.v1 import allocator_pb2, fleet_pb2, quotas_pb2
from raftalloc.client.client import Client
from raftalloc.server.embedded import open_embedded
from raftalloc.telemetry.gauge_tables import ROWS_MAX
from raftalloc.tracing import spans
from tools.bench.registry import Bench, Context

if TYPE_CHECKING:
    from tools.bench.figures import Figures

NAME: Final = "telemetry"
SAMPLERS: Final = {"off": None, "unsampled": sampling.ALWAYS_OFF, "sampled": sampling.ALWAYS_ON}
REQUEST: Final = allocator_pb2.AllocateRequest(agent_id="a", resources={"cpu": 1})


class EncodingExporter(SpanExporter):
    """Does an OTLP exporter's work, short of sending."""

    def export(self, spans):
        encode_spans(spans).SerializeToString()
        return SpanExportResult.SUCCESS


@asynccontextmanager
async def connect(directory):
    replica = await open_embedded(directory)
    try:
        async with Client(transport=replica.transport) as client:
            node = fleet_pb2.RegisterNodeRequest(node_id="m1", capacity={"cpu": 10**6}, static=True)
            await client.fleet.register_node(node)
            yield client, replica._replica.metrics
    finally:
        await replica.close()


async def measure_calls(context: Context, case: str, run: int) -> None:
    calls = 50 if context.quick else 1_000
    provider = TracerProvider(SAMPLERS[case], shutdown_on_exit=False)
    provider.add_span_processor(BatchSpanProcessor(EncodingExporter()))
    with patch.object(spans, "global_provider", lambda: SAMPLERS[case] and provider):
        async with connect(context.directory / f"{case}-{run}") as (client, _):
            started = time.process_time()
            for _ in range(calls):
                await client.allocator.allocate(REQUEST)
            provider.shutdown()
            seconds = time.process_time() - started
    context.figures.add(NAME, f"call_{case}", seconds / calls * 1e6, "µs")


async def measure_scrapes(context: Context, quotas: int) -> None:
    amounts = {"cpu": 8_000, "memory": 8_192}
    definitions = [quotas_pb2.QuotaNode(name=f"team{n}", limits=amounts) for n in range(quotas)]
    async with connect(context.directory / f"scrape-{quotas}") as (client, metrics):
        for first in range(0, quotas, 500):
            request = quotas_pb2.ApplyQuotasRequest(nodes=definitions[first : first + 500])
            await client.quotas.apply_quotas(request)
        for _ in range(context.runs):
            started = time.thread_time()
            metrics.render()
            milliseconds = (time.thread_time() - started) * 1000
            context.figures.add(NAME, f"scrape_{quotas}_quotas", milliseconds, "ms")


async def measure(context: Context) -> None:
    for run in range(context.runs):
        for case in SAMPLERS:
            await measure_calls(context, case, run)
    for quotas in (10, ROWS_MAX, 10 * ROWS_MAX):
        await measure_scrapes(context, quotas)


def relate(figures: Figures) -> None:
    for case in ("unsampled", "sampled"):
        figures.relate(
            f"CPU of a call, {case} / off", (NAME, f"call_{case}"), [(NAME, "call_off", 1)]
        )


BENCH: Final = Bench(NAME, "CPU of tracing a call and of a metrics scrape", measure, relate)
