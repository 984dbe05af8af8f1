"""Conversion of gRPC statuses to exceptions, which decide whether a call is retried."""

import pytest
from grpc import StatusCode
from grpc.aio import AioRpcError, Metadata

from raftalloc.client.rpc.status import ERROR, from_rpc_error
from raftalloc.errors import InvalidRequest, OutcomeUnknown, Overloaded, Unavailable

METHOD = "/raftalloc.api.v1.Allocator/Allocate"
TOO_LARGE = "SERVER: Received message larger than max (10000020 vs. 4194304)"


def rpc_error(code: StatusCode, details: str, *trailing: tuple[str, str]) -> AioRpcError:
    return AioRpcError(code, Metadata(), Metadata(*trailing), details)


def test_oversized_request_is_invalid():
    error = from_rpc_error(rpc_error(StatusCode.RESOURCE_EXHAUSTED, TOO_LARGE), "a:1", METHOD)
    assert isinstance(error, InvalidRequest)
    assert (error.field, error.problem) == ("request", TOO_LARGE)
    assert error.remedy


@pytest.mark.parametrize(
    "error",
    [
        rpc_error(StatusCode.RESOURCE_EXHAUSTED, "queue full"),
        rpc_error(StatusCode.RESOURCE_EXHAUSTED, TOO_LARGE, (ERROR, "Overloaded")),
    ],
)
def test_other_resource_exhaustion_is_overload(error: AioRpcError):
    assert isinstance(from_rpc_error(error, "a:1", METHOD), Overloaded)


def test_oversized_response_is_an_unknown_outcome():
    error = rpc_error(StatusCode.RESOURCE_EXHAUSTED, TOO_LARGE.replace("SERVER", "CLIENT"))
    assert isinstance(from_rpc_error(error, "a:1", METHOD), OutcomeUnknown)


def test_refused_connection_has_a_short_message():
    details = (
        "failed to connect to all addresses; last error: UNKNOWN: ipv4:127.0.0.1:1: "
        "Failed to connect to remote host: Connection refused"
    )
    error = from_rpc_error(rpc_error(StatusCode.UNAVAILABLE, details), "127.0.0.1:1", METHOD)
    assert isinstance(error, Unavailable)
    assert str(error) == "127.0.0.1:1: connection refused"


def test_only_an_unsent_call_is_unavailable():
    unsent = rpc_error(StatusCode.UNAVAILABLE, "failed to connect to all addresses")
    broken = rpc_error(StatusCode.UNAVAILABLE, "Socket closed")
    assert isinstance(from_rpc_error(unsent, "a:1", METHOD), Unavailable)
    assert isinstance(from_rpc_error(broken, "a:1", METHOD), OutcomeUnknown)
