"""`raftalloc kubernetes`: run the Kubernetes controller."""

from __future__ import annotations

from contextlib import aclosing
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from raftalloc.cli.connection import Connection, cluster_command
from raftalloc.cli.extras import needs_extra
from raftalloc.cli.signals import run_until_signal
from raftalloc.integrations.kubernetes.controller import Component, run_components
from raftalloc.telemetry import logs

if TYPE_CHECKING:
    from raftalloc.client.client import Client


@cluster_command
def kubernetes(
    connection: Connection,
    kubeconfig: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            envvar="KUBECONFIG",
            help="Kubernetes credentials. Default: the pod's service account, else ~/.kube/config.",
        ),
    ] = None,
) -> None:
    """Discover Kubernetes nodes and schedule gated pods.

    Runs until Ctrl-C or SIGTERM.
    """
    with needs_extra("kubernetes", "kubernetes", "lightkube", "httpx2", "msgspec"):
        from raftalloc.integrations.kubernetes.api import Api

    logs.configure("info", "json" if connection.as_json else "console")

    async def run(client: Client) -> None:
        async with aclosing(Api(kubeconfig)) as api:
            await api.get("version")
            await client.usage.utilization()
            components: list[Component] = []
            await run_until_signal(run_components(components))

    connection.call(run)
