"""Conversion of errors and rejections to gRPC statuses."""

import pytest
from grpc import StatusCode

from raftalloc import errors
from raftalloc.api.v1 import types_pb2
from raftalloc.core.model import rejections
from raftalloc.core.model.rejections import Rejection
from raftalloc.raft import membership
from raftalloc.server import status


def subclasses(kind: type[Exception]) -> list[type[Exception]]:
    found = [kind]
    for each in kind.__subclasses__():
        found += subclasses(each)
    return found


def trailing(error: Exception) -> dict[str, str | bytes]:
    return dict(status.error_to_status(error).trailing)


def detail(error: Exception) -> types_pb2.Rejection:
    content = trailing(error)[status.REJECTION]
    assert isinstance(content, bytes)
    return types_pb2.Rejection.FromString(content)


def test_status_table_covers_exactly_the_rejection_codes():
    membership_codes = {value for name, value in vars(membership).items() if name == value}
    assert "CHANGE_UNDER_WAY" in membership_codes
    codes = {
        *rejections.CODES,
        *membership_codes,
        status.NO_OTHER_REPLICA,
        status.AUDIT_CHAIN_BROKEN,
        status.OVERLOADED,
        status.UNKNOWN_PRICE,
    }
    assert set(status.STATUS_BY_REJECTION) == codes
    assert StatusCode.OK not in status.STATUS_BY_REJECTION.values()


def test_exception_statuses_match_the_errors_docstring():
    documented = errors.__doc__ or ""
    for kind in subclasses(errors.RaftallocError):
        # The docstring does not cover subclasses from other modules.
        is_documented = kind.__module__ == errors.__name__
        if not is_documented or kind in (errors.RaftallocError, errors.Rejected):
            continue
        line = next(line for line in documented.splitlines() if f" {kind.__name__} " in line)
        code = next(code for known, code in status.STATUS_BY_ERROR if issubclass(kind, known))
        expected = StatusCode.INTERNAL.name if "(local only)" in line else code.name
        assert code.name == expected, kind
        if "(local only)" not in line:
            assert code.name in line, f"{kind.__name__} is {code.name}, documented as: {line}"


def test_subclasses_precede_their_base_classes():
    for position, (kind, _) in enumerate(status.STATUS_BY_ERROR):
        hidden = [
            each for each, _ in status.STATUS_BY_ERROR[position + 1 :] if issubclass(each, kind)
        ]
        assert hidden == [], f"{kind.__name__} hides {hidden}"


@pytest.mark.parametrize("code", rejections.CODES)
def test_rejection_keeps_code_numbers_and_message(code):
    rejection = Rejection(code, "resources.cpu", "cpu", (("asked.cpu", 2000),))
    error = status.rejection_to_error(rejection)
    result = status.error_to_status(error)
    assert result.code is status.STATUS_BY_REJECTION[code]
    assert result.text == (
        f"resources.cpu: {rejections.describe(rejection)}; {rejections.suggest_remedy(rejection)}"
    )
    assert detail(error) == status.rejection_to_proto(rejection)
    assert detail(error).numbers["asked.cpu"] == 2000
    assert detail(error).remedy


def test_invalid_request_keeps_field_and_remedy():
    error = errors.InvalidRequest("count", "-1 is out of bounds", "give 0 to 10000")
    result = status.error_to_status(error)
    assert result.code is StatusCode.INVALID_ARGUMENT
    assert result.text == "count: -1 is out of bounds; give 0 to 10000"
    assert detail(error).field == "count"
    assert detail(error).message == "-1 is out of bounds"
    assert detail(error).remedy == "give 0 to 10000"


def test_compacted_keeps_both_indices():
    found = detail(errors.Compacted(3, 9))
    assert dict(found.numbers) == {"asked_index": 3, "lowest_index": 9}


def test_definite_failure_differs_from_unknown_outcome():
    assert trailing(errors.NoLeader("x"))[status.ERROR] == "NoLeader"
    assert trailing(errors.OutcomeUnknown("x"))[status.ERROR] == "OutcomeUnknown"
    assert trailing(TimeoutError())[status.ERROR] == "OutcomeUnknown"
    assert status.error_to_status(TimeoutError()).code is StatusCode.DEADLINE_EXCEEDED
    assert status.error_to_status(TimeoutError()).text


def test_internal_error_leaks_no_details():
    result = status.error_to_status(KeyError("secret"))
    assert result.code is StatusCode.INTERNAL
    assert "secret" not in result.text
    assert trailing(KeyError())[status.ERROR] == "ReplicaFailed"


def test_forwarded_status_is_unchanged():
    forwarded = status.Status(StatusCode.ABORTED, "stale", (("raftalloc-leader", "x:1"),))
    assert status.error_to_status(status.PassedOn(forwarded)) is forwarded
