"""`raftalloc kubernetes`: run the Kubernetes controller."""

import math
from contextlib import aclosing
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from raftalloc.cli.arguments import parse_resources, seconds_parser
from raftalloc.cli.connection import Connection, cluster_command, open_client
from raftalloc.cli.extras import needs_extra
from raftalloc.cli.listening import ProbeAddress, parse_probe_address
from raftalloc.cli.metrics_options import MetricsOptions
from raftalloc.cli.signals import run_until_signal
from raftalloc.client.client import Client, observe_calls
from raftalloc.core.model.quantities import NODE, kind_scope
from raftalloc.core.model.resources.custom_kinds import is_custom_kind
from raftalloc.errors import InvalidRequest, Unavailable
from raftalloc.integrations.kubernetes.runtime.controller import run_components, run_together
from raftalloc.runtime.memory import pace_garbage_collection, refreeze_gc
from raftalloc.telemetry import logs

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

Kubeconfig = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE",
        envvar="KUBECONFIG",
        help="Kubernetes credentials. Default: the pod's service account, else ~/.kube/config.",
    ),
]


@cluster_command
def kubernetes(
    connection: Connection,
    metrics: MetricsOptions,
    kubeconfig: Kubeconfig = None,
    bind_timeout: Annotated[
        float,
        typer.Option(
            metavar="DURATION",
            parser=seconds_parser(1.0),
            help="Time after which a Job or group is requeued if only some of the pods that it needs are bound.",
        ),
    ] = 60.0,
    ready_timeout: Annotated[
        float | None,
        typer.Option(
            metavar="DURATION",
            parser=seconds_parser(1.0),
            help="Time after which a Job is requeued if too few of its bound pods have become ready. "
            "Default: only if they cannot pull an image, after --bind-timeout.",
        ),
    ] = None,
    headroom: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KIND=AMOUNT",
            help="Total requests of the pods to ungate although no node fits them, so that a cluster "
            "autoscaler adds one. Repeatable. Default: none.",
        ),
    ] = None,
    http: ProbeAddress = None,
) -> None:
    """Discover Kubernetes nodes and schedule gated pods.

    A pod with the scheduling gate raftalloc.io/allocation waits until its resources are granted.
    So does a suspended Job with the label raftalloc.io/queue.
    The namespace label raftalloc.io/quota-owner keeps ResourceQuotas and quotas in step.
    The controller keeps no state, and a Lease lets one instance act at a time. Runs until Ctrl-C or SIGTERM.
    """
    with needs_extra("kubernetes", "kubernetes", "lightkube", "httpx2", "msgspec"):
        from raftalloc.integrations.kubernetes.apiserver.api import Api
        from raftalloc.integrations.kubernetes.apiserver.events import Recorder
        from raftalloc.integrations.kubernetes.election.lease import Election, lease_name
        from raftalloc.integrations.kubernetes.metrics.server import MetricsServer
        from raftalloc.integrations.kubernetes.quotas.sync import QuotaSync
        from raftalloc.integrations.kubernetes.scheduling.component import (
            Scheduling,
            identify_cluster,
        )
        from raftalloc.integrations.kubernetes.scheduling.probes import Probes

    address = parse_probe_address(http)
    amounts = _parse_headroom(headroom or [])
    certificate = metrics.load_certificate()
    logs.configure("info", "json" if connection.as_json else "console")

    async def act(election: Election, probes: Probes, cluster: str) -> None:
        """Start with new caches and connections, so that nothing outlives a lost Lease."""

        def check_lease(_method: str) -> None:
            if not election.may_act():
                raise Unavailable("not sent: this instance has stopped acting")

        async with (
            aclosing(Api(kubeconfig, election.may_act)) as api,
            open_client(connection) as client,
        ):
            observe_calls(client, check_lease)
            recorder = Recorder(api)
            scheduling = Scheduling(
                client,
                api,
                recorder,
                cluster,
                bind_timeout=bind_timeout,
                ready_timeout=ready_timeout or math.inf,
                headroom=amounts,
            )
            with probes.reporting(scheduling):
                await run_components([recorder, scheduling, QuotaSync(scheduling.view, recorder)])

    async def run(client: Client) -> None:
        async with aclosing(Api(kubeconfig)) as api:
            cluster = await identify_cluster(api)
            await client.usage.utilization()
            election = Election(api, lease_name((await client.admin.status()).cluster_id))
            probes = Probes(lambda: election.problem)
            parts: list[Callable[[], Coroutine[None, None, None]]] = [
                partial(election.run, partial(act, election, probes, cluster))
            ]
            if address:
                parts.append(partial(probes.serve, address.host, address.port))
            if certificate:
                listen = metrics.metrics_host, metrics.metrics_port
                parts.append(MetricsServer(api, client, certificate, *listen, cluster=cluster).run)
            refreeze_gc()
            pace_garbage_collection()
            await run_until_signal(run_together(parts))

    connection.call(run)


def _parse_headroom(values: list[str]) -> dict[str, int]:
    words = [word for value in values for word in value.replace(",", " ").split()]
    amounts = parse_resources(words, field="headroom", allow_zero=True) if words else {}
    for kind in amounts:
        if kind_scope(kind) != NODE or is_custom_kind(kind):
            raise InvalidRequest(
                "headroom", f"nodes do not supply {kind}", "use cpu, memory or gpu"
            )
    return amounts
