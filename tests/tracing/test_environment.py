"""A process configured by OTEL_* variables: off by default, flushed at exit, never held up."""

import asyncio
import os
import socket
import subprocess
import sys

import pytest

from raftalloc.api.v1 import fleet_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.client import Client
from tests.tracing.receiver import grpc_receiver, http_receiver

# The collector gets an hour, so a process that waited for it would exceed the timeout.
SLOW_EXPORT = {"OTEL_EXPORTER_OTLP_TIMEOUT": "3600"}
ONE_SPAN = """
from raftalloc.tracing import export, switch
export.FLUSH_SECONDS_MAX = {flush}
with switch.get_tracer().span("last"):
    pass
"""
ALLOCATE = """
import sys
from raftalloc import SyncResourceManager
with SyncResourceManager(data_dir="data") as manager:
    manager.register_node("m1", {"cpu": 100})
    for _ in range(20):
        with manager.acquire(agent_id="analyzer", cpu=1):
            pass
print(any(name.startswith("opentelemetry") for name in sys.modules))
"""
IS_OFF = "from raftalloc.tracing.switch import get_tracer; assert get_tracer() is None"


def execute(program, directory=None, **variables):
    done = subprocess.run(
        [sys.executable, "-c", program],
        env=os.environ | variables,
        cwd=directory,
        capture_output=True,
        text=True,
        timeout=90,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done


@pytest.fixture
def port():
    """A socket of this test that refuses connections, or after `listen` never answers."""
    with socket.socket() as owned:
        owned.bind(("127.0.0.1", 0))
        yield owned


def endpoint(port):
    return {"OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{port.getsockname()[1]}"}


@pytest.mark.slow
def test_without_variables_opentelemetry_is_not_imported(tmp_path):
    assert execute(ALLOCATE, tmp_path).stdout == "False\n"


def test_the_api_alone_does_not_turn_tracing_on():
    execute(f"import opentelemetry.trace; {IS_OFF}")


def test_the_applications_provider_turns_tracing_on():
    execute(
        "from opentelemetry import trace; from opentelemetry.sdk.trace import TracerProvider\n"
        "trace.set_tracer_provider(TracerProvider())\n"
        "from raftalloc.tracing.switch import get_tracer; assert get_tracer()"
    )


@pytest.mark.parametrize(
    ("variables", "warning"),
    [
        ({"OTEL_SDK_DISABLED": "TRUE"}, ""),
        ({"OTEL_TRACES_EXPORTER": "none"}, ""),
        ({"OTEL_TRACES_EXPORTER": "jaegr"}, "OTEL_TRACES_EXPORTER names 'jaegr'"),
        ({"OTEL_EXPORTER_OTLP_PROTOCOL": "http/json"}, "is not grpc or http/protobuf"),
        ({"OTEL_BSP_MAX_QUEUE_SIZE": "-1"}, "max_queue_size"),
    ],
)
def test_settings_that_turn_tracing_off(port, variables, warning):
    errors = execute(IS_OFF, **endpoint(port), **variables).stderr
    assert warning in errors if warning else not errors


def test_a_missing_extra_is_named(port):
    program = f"import sys; sys.modules['opentelemetry'] = None; {IS_OFF}"
    assert "pip install 'raftalloc[otel]'" in execute(program, **endpoint(port)).stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("protocol", "start"), [("grpc", grpc_receiver), ("HTTP/Protobuf", http_receiver)]
)
def test_the_last_spans_are_sent_at_exit(protocol, start):
    with start() as receiver:
        execute(
            ONE_SPAN.format(flush=3600),
            OTEL_EXPORTER_OTLP_ENDPOINT=receiver.endpoint,
            OTEL_EXPORTER_OTLP_PROTOCOL=protocol,
            OTEL_SERVICE_NAME="analyzer",
        )
    assert [span.resource["service.name"] for span in receiver.find("last")] == ["analyzer"]


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["grpc", "http/protobuf"])
def test_exit_does_not_wait_for_a_collector_that_is_down(port, protocol):
    variables = endpoint(port) | SLOW_EXPORT | {"OTEL_EXPORTER_OTLP_PROTOCOL": protocol}
    done = execute(ONE_SPAN.format(flush=3600), **variables)
    assert done.stderr.count("could not export spans") == 1


def test_an_exporter_that_raises_gives_one_line(port):
    """Older HTTP exporters do so, such as that of OpenTelemetry 1.39."""
    program = (
        "from unittest.mock import Mock; from raftalloc.tracing import export\n"
        "export._load_exporter = lambda _: Mock(export=Mock(side_effect=OSError('refused')))"
    )
    done = execute(program + ONE_SPAN.format(flush=3600), **endpoint(port))
    assert done.stderr == "could not export spans: refused\n"


@pytest.mark.slow
def test_a_hung_collector_blocks_neither_calls_nor_exit(tmp_path, port):
    port.listen()
    small_queue = {"OTEL_BSP_MAX_QUEUE_SIZE": "8", "OTEL_BSP_MAX_EXPORT_BATCH_SIZE": "2"}
    variables = endpoint(port) | SLOW_EXPORT | {"OTEL_EXPORTER_OTLP_PROTOCOL": "http/protobuf"}
    assert execute(ALLOCATE, tmp_path, **variables, **small_queue).stdout == "True\n"


@pytest.mark.cluster
@pytest.mark.slow
def test_a_replica_serves_and_stops_while_its_collector_hangs(tmp_path, port, run):
    async def scenario():
        async with LocalCluster.create(tmp_path, replicas=1, any_ports=True) as cluster:
            with pytest.MonkeyPatch.context() as patch:
                for name, value in (endpoint(port) | SLOW_EXPORT).items():
                    patch.setenv(name, value)
                patch.setenv("OTEL_BSP_SCHEDULE_DELAY", "1")
                cluster.start()
            await cluster.wait_leader(seconds=60)
            export, _ = await asyncio.to_thread(port.accept)
            with export:
                async with Client(cluster.endpoints, tls=cluster.tls) as client:
                    node = fleet_pb2.RegisterNodeRequest(node_id="m1", capacity={"cpu": 1000})
                    await client.fleet.register_node(node)
                return await cluster.stop(seconds=10)

    port.listen()
    port.settimeout(60)
    assert run(scenario()) == [], "the replica had to be killed"
