"""The options of `raftalloc kubernetes` that serve the external metrics API."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final

import typer

from raftalloc.errors import InvalidRequest
from raftalloc.security.https import HttpsCertificate

_PANEL: Final = "External metrics"


@dataclass(frozen=True, slots=True)
class MetricsOptions:
    """Option group for the metrics server, which is off without a certificate."""

    metrics_certificate: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Serve metrics for HorizontalPodAutoscalers with this PEM certificate.",
            rich_help_panel=_PANEL,
        ),
    ] = None
    metrics_key: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="Private key of --metrics-certificate.", rich_help_panel=_PANEL
        ),
    ] = None
    metrics_host: Annotated[
        str, typer.Option(help="Address to serve them on.", rich_help_panel=_PANEL)
    ] = "127.0.0.1"
    metrics_port: Annotated[
        int, typer.Option(min=1, max=65535, help="Port to serve them on.", rich_help_panel=_PANEL)
    ] = 7443

    def load_certificate(self) -> HttpsCertificate | None:
        """Return None if no option is set. Raises `InvalidRequest` or `ConfigError`."""
        if self == MetricsOptions():
            return None
        if self.metrics_certificate is None or self.metrics_key is None:
            missing = "metrics_key" if self.metrics_certificate else "metrics_certificate"
            remedy = "set both --metrics-certificate and --metrics-key"
            raise InvalidRequest(missing, "is required to serve external metrics", remedy)
        return HttpsCertificate(self.metrics_certificate, self.metrics_key)
