"""The Kubernetes API: the lightkube adapter. Objects are decoded JSON.

lightkube supplies credentials, TLS and error decoding. This module uses its request layer and not its
typed client, because that client's watch has no bookmarks or read timeout. It also splits lines at
U+0085, which any user can put in an annotation.
"""

import asyncio
import os
import ssl
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlencode

import httpx2
import msgspec
from lightkube import KubeConfig, exceptions
from lightkube.config.client_adapter import ConnectionParams, verify_cluster
from lightkube.config.models import Cluster, User
from lightkube.core.generic_client import BasicRequest, GenericAsyncClient

from raftalloc.errors import ConfigError, RaftallocError
from raftalloc.integrations.kubernetes.apiserver.kubeconfig import read_current_context
from raftalloc.integrations.kubernetes.apiserver.transport import AiohttpTransport

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping
    from pathlib import Path

Object = dict[str, Any]

FIELD_MANAGER: Final = "raftalloc"
PAGE_SIZE: Final = 500
REQUEST_SECONDS: Final = 30.0
REQUESTS_MAX: Final = 32
"""Requests in flight, besides watches. etcd commits concurrent writes together."""
WATCH_SECONDS: Final = 120
"""The server ends a watch after this long, so a longer silence means that the connection is dead."""
ATTEMPTS_MAX: Final = 4
"""Attempts at a request that the server postpones with `Retry-After`."""
RETRY_AFTER_MAX_SECONDS: Final = 60
_BUDGET_CAUSE: Final = b'"DisruptionBudget"'
_BUSY: Final = (
    HTTPStatus.TOO_MANY_REQUESTS,
    HTTPStatus.BAD_GATEWAY,
    HTTPStatus.SERVICE_UNAVAILABLE,
    HTTPStatus.GATEWAY_TIMEOUT,
)
_METADATA_ONLY: Final = (
    "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json"
)


class ApiError(RaftallocError):
    """A request failed.

    Attributes:
        status: The HTTP status, or 0 if there was no response.
        is_transient: Whether the server was unreachable or busy, and so has not judged the request.
    """

    def __init__(self, status: int, message: str, *, is_busy: bool = False) -> None:
        super().__init__(message)
        self.status = status
        self.is_transient = is_busy or not status


@dataclass(frozen=True, slots=True)
class Resource:
    """A collection, such as `Resource("apis/batch/v1", "jobs")`."""

    prefix: str
    plural: str

    def path(self, namespace: str = "", name: str = "", subresource: str = "") -> str:
        """Return the URL path. Without a namespace, it is cluster-wide."""
        scope = f"namespaces/{namespace}" if namespace else ""
        return "/".join(filter(None, (self.prefix, scope, self.plural, name, subresource)))


NODES: Final = Resource("api/v1", "nodes")
PODS: Final = Resource("api/v1", "pods")
JOBS: Final = Resource("apis/batch/v1", "jobs")
RESOURCE_QUOTAS: Final = Resource("api/v1", "resourcequotas")
EVENTS: Final = Resource("api/v1", "events")


class Api:
    """A connection to one API server. Methods take a `Resource.path` and raise `ApiError`."""

    def __init__(
        self, kubeconfig: Path | None = None, may_send: Callable[[], bool] = lambda: True
    ) -> None:
        """Use `kubeconfig`, else KUBECONFIG, the pod's service account or ~/.kube/config.

        Requests fail while `may_send` returns False.
        """
        self._may_send = may_send
        self._slots = asyncio.Semaphore(REQUESTS_MAX)
        paths = str(kubeconfig or os.environ.get("KUBECONFIG", ""))
        try:
            config, cluster = _load_config(paths)
            self.server: str = config.cluster.server
            self.namespace: str = config.namespace.strip()
            tls = verify_cluster(config.cluster, config.user, config.abs_file)
            # Accept the CAs that kubectl does: intermediates, and those that lack the extensions
            # which Python 3.13 requires. The chain and the name are still verified.
            tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
            tls.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
            transport: Any = AiohttpTransport(
                self.server, tls, cluster.get("tls-server-name"), cluster.get("proxy-url")
            )
            parameters = ConnectionParams(httpx2.Timeout(REQUEST_SECONDS), transport=transport)
            self._client = GenericAsyncClient(parameters, config)
        except Exception as error:  # noqa: BLE001 - lightkube does not validate the file
            # The text of other errors may quote a private key from the file, so it is not shown.
            is_safe = isinstance(error, ConfigError | exceptions.ConfigError | OSError)
            problem = error if is_safe else "not a valid kubeconfig"
            raise ConfigError(
                f"cannot load {paths or 'the Kubernetes credentials'}: {problem}; "
                "pass --kubeconfig a file that works with kubectl"
            ) from None

    async def aclose(self) -> None:
        await self._client.close()  # type: ignore[no-untyped-call]

    async def get(self, path: str) -> Object | None:
        """Return the current object, or None if it does not exist."""
        try:
            return await self._call(BasicRequest("GET", path))
        except ApiError as error:
            if error.status == HTTPStatus.NOT_FOUND:
                return None
            raise

    async def create(self, path: str, body: Object) -> Object:
        return await self._write("POST", path, body, "application/json")

    async def replace(self, path: str, body: Object) -> Object:
        """Replace an object. Its `metadata.resourceVersion` is a precondition."""
        return await self._write("PUT", path, body, "application/json")

    async def patch(self, path: str, body: Object) -> None:
        """Apply a strategic merge patch. `metadata.resourceVersion` in it is a precondition."""
        # Every pod is patched, so skip field validation and ask for metadata only.
        params = {"fieldManager": FIELD_MANAGER, "fieldValidation": "Ignore"}
        media = "application/strategic-merge-patch+json"
        headers = {"Content-Type": media, "Accept": _METADATA_ONLY}
        await self._call(BasicRequest("PATCH", path, params=params, data=body, headers=headers))

    async def apply(self, path: str, body: Object) -> Object:
        """Create or update an object by server-side apply, taking over conflicting fields."""
        return await self._write("PATCH", path, body, "application/apply-patch+yaml", force="true")

    async def delete(self, path: str, *, uid: str = "", **options: object) -> None:
        """Delete an object, if it has `uid`. `options` are fields of `DeleteOptions`."""
        body = {**options, "preconditions": {"uid": uid}} if uid else options
        await self._call(BasicRequest("DELETE", path, data=body))

    async def list(self, path: str, selectors: Mapping[str, str]) -> AsyncIterator[Object]:
        """Yield the pages of a consistent list. `selectors` are query parameters."""
        params = {**selectors, "limit": str(PAGE_SIZE)}
        while True:
            page = await self._call(BasicRequest("GET", path, params=params))
            yield page
            if not (token := page["metadata"].get("continue")):
                return
            params["continue"] = token

    async def watch(
        self, path: str, selectors: Mapping[str, str], version: str
    ) -> AsyncGenerator[tuple[str, Object]]:
        """Yield the type and object of each event after `version`, until the server ends the watch."""
        params = {
            **selectors,
            "watch": "true",
            "allowWatchBookmarks": "true",
            "resourceVersion": version,
            "timeoutSeconds": str(WATCH_SECONDS),
        }
        timeout = httpx2.Timeout(REQUEST_SECONDS, read=WATCH_SECONDS + REQUEST_SECONDS)
        request = BasicRequest("GET", path, params=params, timeout=timeout)
        with self._translate_errors():
            response = await self._send(request, stream=True)
            try:
                if not response.is_success:
                    self._client.raise_for_status(response)  # type: ignore[no-untyped-call]
                partial_line = b""
                async for chunk in response.aiter_bytes():
                    *lines, partial_line = (partial_line + chunk).split(b"\n")
                    for event in map(msgspec.json.decode, lines):
                        body = event["object"]
                        if event["type"] == "ERROR":
                            raise ApiError(body["code"], body["message"])
                        yield event["type"], body
            finally:
                await response.aclose()

    async def _write(self, method: str, path: str, body: Object, media: str, **more: str) -> Object:
        params = {"fieldManager": FIELD_MANAGER, **more}
        headers = {"Content-Type": media}
        return await self._call(BasicRequest(method, path, None, params, body, headers))

    async def _call(self, request: BasicRequest) -> Object:
        with self._translate_errors():
            async with self._slots:
                response = await self._send(request, stream=False)
            self._client.raise_for_status(response)  # type: ignore[no-untyped-call]
            return msgspec.json.decode(response.content, type=Object)

    async def _send(self, request: BasicRequest, *, stream: bool) -> httpx2.Response:
        """Send a request, again if the server asks for that. The body of an error is read."""
        for _ in range(ATTEMPTS_MAX):
            response = await self._send_once(request, stream=stream)
            if response.is_success:
                break
            await response.aread()
            delay = response.headers.get("Retry-After", "")
            if not (delay.isdecimal() and _is_busy(response)):
                break
            # This also follows the last attempt, so that the caller's own retry is not too early.
            await asyncio.sleep(min(float(delay), RETRY_AFTER_MAX_SECONDS))
        return response

    async def _send_once(self, request: BasicRequest, *, stream: bool) -> httpx2.Response:
        if not self._may_send():
            raise ApiError(0, "not sent: this instance has stopped acting")
        # httpx parses a complete URL once, but a path with parameters three times.
        url = f"{self.server.rstrip('/')}/{request.url}"
        if request.params:
            url += f"?{urlencode(request.params)}"
        # Even an empty `params` would replace the query.
        complete = replace(request, url=url, params=None)  # type: ignore[arg-type]
        built = self._client.build_adapter_request(complete)
        return await self._client.send(built, stream)  # type: ignore[no-any-return, no-untyped-call]

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except exceptions.ApiError as error:
            causes = error.status.details.causes if error.status.details else None
            is_invalid = error.response.status_code == HTTPStatus.UNPROCESSABLE_ENTITY
            # The message of a 422 already lists its causes.
            details = [] if is_invalid else [cause.message for cause in causes or ()]
            message = " ".join(filter(None, [error.status.message, *details]))
            is_busy = _is_busy(error.response)
            raise ApiError(error.response.status_code, message, is_busy=is_busy) from None
        except (httpx2.HTTPError, OSError, msgspec.DecodeError, exceptions.ConfigError) as error:
            problem = str(error) or type(error).__name__
            raise ApiError(0, f"no usable response from {self.server}: {problem}") from None


def _is_busy(response: httpx2.Response) -> bool:
    """Return whether an error is due to load. Disruption budgets and webhooks also refuse with 429."""
    if _BUDGET_CAUSE in response.content or b"denied the request" in response.content:
        return False
    return response.status_code in _BUSY or "Retry-After" in response.headers


def _load_config(paths: str) -> tuple[Any, Object]:
    """Return lightkube's configuration, and the cluster's settings, some of which it ignores."""
    if not paths:
        with suppress(exceptions.ConfigError):
            return KubeConfig.from_service_account().get(), {}
    cluster, user, namespace = read_current_context(paths or "~/.kube/config")
    if plugin := user.get("exec"):
        # lightkube rejects credential plugins of version v1, although their token is in the same
        # field. Declare v1beta1 to lightkube, and pass the real version to the plugin, as kubectl does.
        info = {"apiVersion": plugin["apiVersion"], "kind": "ExecCredential"}
        text = msgspec.json.encode({**info, "spec": {"interactive": False}}).decode()
        plugin["env"] = [
            *(plugin.get("env") or ()),
            {"name": "KUBERNETES_EXEC_INFO", "value": text},
        ]
        plugin["apiVersion"] = "client.authentication.k8s.io/v1beta1"
    config = KubeConfig.from_one(
        cluster=msgspec.convert(cluster, Cluster),
        user=msgspec.convert(user, User),
        namespace=namespace,
    )
    return config.get(), cluster
