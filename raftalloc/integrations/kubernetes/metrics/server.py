"""The external metrics API, which the Kubernetes API server proxies for HorizontalPodAutoscalers.

    GET /apis/external.metrics.k8s.io/v1beta1                      discovery
    GET /apis/external.metrics.k8s.io/v1beta1/namespaces/NS/NAME   one value; takes labelSelector

Errors are Kubernetes `Status` objects, so their messages show in `kubectl describe hpa`.
"""

import asyncio
from datetime import UTC, datetime
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from aiohttp import web

from raftalloc.errors import (
    ConfigError,
    Forbidden,
    InvalidRequest,
    RaftallocError,
    Unauthenticated,
    Unavailable,
)
from raftalloc.integrations.kubernetes.metrics import front_proxy
from raftalloc.integrations.kubernetes.metrics import values as metric_values
from raftalloc.integrations.kubernetes.runtime.workqueue import backoff_seconds
from raftalloc.runtime.listener import Limits, Listener
from raftalloc.runtime.system import SystemClock
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from raftalloc.client.client import Client
    from raftalloc.integrations.kubernetes.apiserver.api import Api, Object
    from raftalloc.security.https import HttpsCertificate

GROUP: Final = "external.metrics.k8s.io"
VERSION: Final = "v1beta1"
LIMITS: Final = Limits(
    head_bytes=64 << 10,  # The headers list every group of the caller.
    body_bytes=1 << 10,
    seconds=10.0,
    connections=256,
    backlog=64,
)
ANSWER_SECONDS: Final = 8.0
SETTINGS_SECONDS: Final = 60.0
"""The interval at which the front proxy's CA is read again."""
_GROUP_VERSION: Final = f"{GROUP}/{VERSION}"
_LIST_KIND: Final = "ExternalMetricValueList"
_ERROR_STATUS: Final = (
    (InvalidRequest, HTTPStatus.BAD_REQUEST),
    (Unauthenticated, HTTPStatus.UNAUTHORIZED),
    (Forbidden, HTTPStatus.FORBIDDEN),
    (metric_values.UnknownSeries, HTTPStatus.NOT_FOUND),
    (RaftallocError, HTTPStatus.SERVICE_UNAVAILABLE),
)
_log = get_logger(__name__)


class MetricsServer:
    """A controller component that serves the API over TLS."""

    def __init__(
        self,
        api: Api,
        client: Client,
        certificate: HttpsCertificate,
        host: str,
        port: int,
        *,
        cluster: str,
    ) -> None:
        self._api = api
        self._certificate = certificate
        self._host = host
        self._port = port
        self._reader = metric_values.MetricReader(client, cluster)
        self._proxy: front_proxy.FrontProxy | None = None

    async def run(self) -> None:
        """Serve until cancelled. Raises `ConfigError` if the address is not available."""
        application = web.Application(middlewares=[_report_errors])
        base = f"/apis/{_GROUP_VERSION}"
        application.add_routes(
            [
                web.get(base + "{slash:/?}", self._list_metrics),
                web.get(base + "/namespaces/{namespace}/{metric}", self._get_metric),
            ]
        )
        listener = Listener(application, LIMITS, self._certificate.get_context)
        try:
            await self._load_settings()
            await self._listen(listener)
            while True:
                await asyncio.sleep(SETTINGS_SECONDS)
                await self._load_settings()
        finally:
            await listener.close()

    async def _listen(self, listener: Listener) -> None:
        try:
            port = await listener.start(self._host, self._port)
        except (OSError, UnicodeError) as error:
            remedy = "change --metrics-host or --metrics-port"
            raise ConfigError(
                f"cannot listen on {self._host}:{self._port}: {error}; {remedy}"
            ) from None
        _log.info("serving external metrics", host=self._host, port=port)

    async def _load_settings(self) -> None:
        """Load the settings that authenticate the API server as a proxy (see `front_proxy`).

        Retry until that succeeds. Meanwhile any earlier settings stay in use.
        """
        failures = 0
        while True:
            try:
                proxy = await front_proxy.fetch_front_proxy(self._api)
                self._certificate.trust_clients(proxy.cas)
            except RaftallocError as error:
                failures += 1
                if failures.bit_count() == 1:  # Log only the 1st, 2nd, 4th, 8th, ... failure.
                    _log.warning("cannot read the front proxy's settings", error=str(error))
                await asyncio.sleep(backoff_seconds(failures))
            else:
                self._proxy = proxy
                return

    def _identify(self, request: web.Request) -> Object:
        assert self._proxy is not None, "the listener starts after the settings have loaded"
        return self._proxy.identify(request.get_extra_info("peercert"), request.headers.items())

    async def _list_metrics(self, request: web.Request) -> web.Response:
        self._identify(request)
        resource = {"singularName": "", "namespaced": True, "kind": _LIST_KIND, "verbs": ["get"]}
        return web.json_response(
            {
                "kind": "APIResourceList",
                "apiVersion": "v1",
                "groupVersion": _GROUP_VERSION,
                "resources": [{"name": name, **resource} for name in metric_values.LABELS],
            }
        )

    async def _get_metric(self, request: web.Request) -> web.Response:
        metric = request.match_info["metric"]
        await front_proxy.authorize(
            self._api,
            self._identify(request),
            verb="list",
            group=GROUP,
            version=VERSION,
            resource=metric,
            namespace=request.match_info["namespace"],
        )
        query = metric_values.parse_query(
            metric, ",".join(request.query.getall("labelSelector", ()))
        )
        try:
            value = await self._reader.read(query)
        except (Forbidden, Unauthenticated) as error:
            raise Unavailable(f"raftalloc rejected the controller's credentials: {error}") from None
        now = datetime.fromtimestamp(SystemClock().wall_ms() // 1000, UTC)
        item = {
            "metricName": metric,
            "metricLabels": query.labels,
            "timestamp": now.strftime("%Y-%m-%dT%H:%M:%SZ"),
            "value": metric_values.format_value(value),
        }
        return web.json_response(
            {"kind": _LIST_KIND, "apiVersion": _GROUP_VERSION, "metadata": {}, "items": [item]}
        )


@web.middleware
async def _report_errors(
    request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
) -> web.StreamResponse:
    Listener.allow_time(request, LIMITS.seconds)
    try:
        async with asyncio.timeout(ANSWER_SECONDS):
            return await handler(request)
    except web.HTTPException as error:
        status = HTTPStatus(error.status)
        message = f"{status.phrase}; use GET /apis/{_GROUP_VERSION}/namespaces/NAMESPACE/METRIC"
    except TimeoutError:
        status = HTTPStatus.SERVICE_UNAVAILABLE
        message = f"no answer within {ANSWER_SECONDS:g} s; check `raftalloc status`"
    except RaftallocError as error:
        status = next(code for kind, code in _ERROR_STATUS if isinstance(error, kind))
        message = str(error)
    body = {
        "kind": "Status",
        "apiVersion": "v1",
        "status": "Failure",
        "reason": status.phrase.replace(" ", ""),
        "message": message,
        "code": status.value,
    }
    return web.json_response(body, status=status)
