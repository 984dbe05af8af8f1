"""Delegated authentication and authorization, as in any aggregated API server.

The API server is the *front proxy*: it authenticates a caller, forwards the request with its own client
certificate, and names the caller in headers. Those headers count only on a connection with that
certificate.
"""

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

from raftalloc.errors import ConfigError, Forbidden, Unauthenticated
from raftalloc.integrations.kubernetes.apiserver.api import Resource

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from raftalloc.integrations.kubernetes.apiserver.api import Api, Object

SETTINGS_PATH: Final = Resource("api/v1", "configmaps").path(
    "kube-system", "extension-apiserver-authentication"
)
_REVIEWS: Final = Resource("apis/authorization.k8s.io/v1", "subjectaccessreviews")


@dataclass(frozen=True, slots=True)
class FrontProxy:
    """The API server's --requestheader-* settings. Header names are in lowercase.

    Attributes:
        cas: The PEM CAs of the proxy's certificate.
        names: The common names that it may have. If empty, any name.
    """

    cas: str
    names: Sequence[str]
    user_headers: Sequence[str]
    uid_headers: Sequence[str]
    group_headers: Sequence[str]
    extra_prefixes: Sequence[str]

    def identify(
        self, certificate: Mapping[str, Any] | None, headers: Collection[tuple[str, str]]
    ) -> Object:
        """Return the caller as fields of a SubjectAccessReview. Raises `Unauthenticated`.

        Args:
            certificate: The result of `getpeercert` on a connection that was verified against `cas`.
            headers: The request's header names and values.
        """
        subject = dict(pair for part in (certificate or {}).get("subject", ()) for pair in part)
        if not certificate or (self.names and subject.get("commonName") not in self.names):
            raise Unauthenticated(
                "only the Kubernetes API server may connect; use kubectl get --raw"
            )
        values: dict[str, list[str]] = {}
        for name, value in headers:
            # aiohttp keeps invalid UTF-8 as surrogates, which JSON cannot carry.
            values.setdefault(name.lower(), []).append(value.encode(errors="replace").decode())

        def collect(names: Sequence[str]) -> list[str]:
            return [value for name in names for value in values.get(name, ()) if value]

        if not (users := collect(self.user_headers)):
            raise Unauthenticated("the request names no user")
        return {
            "user": users[0],
            "uid": "".join(collect(self.uid_headers)[:1]),
            "groups": collect(self.group_headers),
            "extra": {
                unquote(name.removeprefix(prefix)): values[name]
                for prefix in self.extra_prefixes
                for name in values
                if name.startswith(prefix)
            },
        }


async def fetch_front_proxy(api: Api) -> FrontProxy:
    """Read the settings that the API server publishes. Raises `ConfigError` or `ApiError`."""
    data = (await api.get(SETTINGS_PATH) or {}).get("data", {})
    if not data.get("requestheader-client-ca-file"):
        raise ConfigError(
            "the API server has no aggregation layer; start it with --requestheader-client-ca-file"
        )

    def read_list(name: str) -> list[str]:
        try:
            return list(map(str, json.loads(data.get(f"requestheader-{name}") or "[]") or ()))
        except ValueError, TypeError:
            raise ConfigError(f"{SETTINGS_PATH}: requestheader-{name} is not a JSON list") from None

    headers = ("username-headers", "uid-headers", "group-headers", "extra-headers-prefix")
    return FrontProxy(
        data["requestheader-client-ca-file"],
        read_list("allowed-names"),
        *([header.lower() for header in read_list(name)] for name in headers),
    )


async def authorize(api: Api, caller: Object, **attributes: str) -> None:
    """Ask the API server whether the caller may act. Raises `Forbidden` or `ApiError`."""
    review = await api.create(
        _REVIEWS.path(), {"spec": {**caller, "resourceAttributes": attributes}}
    )
    if not review["status"].get("allowed"):
        action = "{verb} {resource}.{group} in namespace {namespace}".format_map(attributes)
        raise Forbidden(f"user {caller['user']} cannot {action}; grant it in a Role")
