"""The columnar and row-by-row converters of Allocator.Apply produce identical entries and responses."""

from typing import TYPE_CHECKING, Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftalloc.api import unparsed
from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.core.encoding.blocks import CommandColumns
from raftalloc.core.model.commands import BEST_FIT
from raftalloc.core.state.root import RULES_VERSION, State
from raftalloc.errors import InvalidRequest
from raftalloc.server.convert import batch_request
from raftalloc.server.convert.request_cache import RequestCache
from raftalloc.server.rpc import parse_message
from tests.marks import campaign
from tests.server.convert.support import ROWS, ApplyServer, requests
from tests.server.support.calls import allocate_request
from tools.support.choices import SeededRandom

if TYPE_CHECKING:
    pass


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(campaign(short=2, long=20)))
def test_columnar_and_row_converters_agree(seed, monkeypatch):
    columns, rows = ApplyServer(columns=True), ApplyServer(columns=False)
    generator = requests(SeededRandom(seed), rows.session)
    request = next(generator)
    for _ in range(20):
        columnar_entry, response = columns.call(request, monkeypatch)
        row_entry, expected = rows.call(request, monkeypatch)
        assert columnar_entry == row_entry
        assert response == expected
        request = generator.send(response)
    assert columns.columnar_rows > ROWS // 2


@pytest.mark.parametrize("columns", [True, False])
def test_brief_renewal_returns_expiry_times_and_full_rejections(columns, monkeypatch):
    server, form = (
        ApplyServer(columns=columns),
        allocate_request(resources={"cpu": 1}, lease_ttl_ms=60_000),
    )
    _, held = server.call(allocator_pb2.ApplyRequest(forms=[form], form=[1] * 10), monkeypatch)
    renewals = allocator_pb2.ApplyRequest(
        agents=[form.agent_id],
        form=[-1] * 10,
        allocation_id=held.allocation_id,
        fencing_token=[*held.fencing_token[:9], 1],
        brief_renewals=True,
    )
    _, response = server.call(renewals, monkeypatch)
    assert response.place == [*[0] * 9, -1]
    assert response.expires_ms[:9] == [at_ms + 1 for at_ms in held.expires_ms[:9]]
    assert [each.failure.rejection.code for each in response.others] == ["STALE_TOKEN"]
    renewals.brief_renewals = False
    _, response = server.call(renewals, monkeypatch)
    assert [each.renew.allocation.id for each in response.others[:9]] == held.allocation_id[:9]


WELL_FORMED = allocator_pb2.ApplyRequest(
    forms=[allocate_request()], agents=["a_1"], form=[1, 0, -1] * 3, agent=[0] * 9, allocation_id=[300] * 9,
    fencing_token=[1] * 9, extension_ms=[5] * 9, session=[1] * 9, sequence=range(1, 10),
).SerializeToString()  # fmt: skip
UNPACKED_ROW = b"".join(bytes([number << 3, 1]) for number in range(3, 10))


def parse_with(data: bytes, columnar_min: int) -> Any:
    """Parse a request. Return its commands and row errors, or the error of the whole request."""
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(batch_request, "COLUMNAR_MIN", columnar_min)
        try:
            rows = batch_request.parse(
                parse_message(unparsed.ApplyRequest, data),
                "me",
                RequestCache(BEST_FIT),
                lambda _: None,
            )
        except InvalidRequest as error:
            return str(error)
    return list(rows.envelopes), {row: str(error) for row, error in rows.failures.items()}


@pytest.mark.slow
@given(st.dictionaries(st.integers(0, len(WELL_FORMED) - 1), st.integers(0, 255), max_size=2))
def test_both_converters_treat_corrupt_bytes_alike(damage):
    data = bytes(damage.get(at, byte) for at, byte in enumerate(WELL_FORMED))
    assert parse_with(data, 1) == parse_with(data, 1_000_000)


@pytest.mark.parametrize("suffix", [WELL_FORMED, UNPACKED_ROW], ids=["in pieces", "not packed"])
def test_columns_accept_every_protobuf_encoding(suffix):
    canonical = allocator_pb2.ApplyRequest.FromString(WELL_FORMED + suffix)
    envelopes, failures = parse_with(WELL_FORMED + suffix, 1)
    assert (envelopes, failures) == parse_with(canonical.SerializeToString(), 1)
    assert len(envelopes) == len(canonical.form) > 9
    assert batch_request.normalize_and_count(WELL_FORMED + suffix) == (
        canonical.SerializeToString(),
        len(envelopes),
    )
    assert batch_request.normalize_and_count(canonical.SerializeToString())[1] == len(envelopes)


@pytest.mark.parametrize(
    ("item", "prefix"),
    [(b"\x18\x01", "form"), (b"\x78\x01", "field 15"), (b"\xa0\x06\x01", "field 100")],
)
def test_many_unknown_fields_are_rejected_without_materializing_them(item, prefix, monkeypatch):
    """Creating an object per field would block the leader long enough to cause an election."""
    monkeypatch.delattr(unparsed, "UnknownFieldSet")
    data, _ = batch_request.normalize_and_count(WELL_FORMED + item * 100_000)
    assert parse_with(data, 1).startswith(prefix)


@pytest.mark.parametrize("models", [1, 1_000])
@pytest.mark.parametrize(
    ("suffix", "number"),
    [
        (b"", None),
        (b"\xa0\x06\x01", 100),
        (b"\x08\x01", 1),
        (b"\x2a\x07\x0a\x01k\x10\x01\x18\x01", 5),
    ],
    ids=["none", "new field", "other type", "within a map"],
)
def test_unknown_field_is_found_in_short_and_long_messages(models, suffix, number):
    known = allocate_request(
        gpu_models=["model"] * models, priority=types_pb2.PRIORITY_LOW, terms={}
    )
    assert (
        unparsed.first_unknown_field(type(known).FromString(known.SerializeToString() + suffix))
        == number
    )


@pytest.mark.parametrize(
    ("fields", "is_columnar"),
    [({}, True), ({"terms": {"unplaced": True}}, True), ({"reservation_id": 7}, False)],
)
def test_batch_that_needs_the_writers_checks_is_not_columnar(fields, is_columnar):
    state = State()
    state.rules_version = RULES_VERSION
    forms = [allocate_request(**fields), allocate_request()]
    request = allocator_pb2.ApplyRequest(forms=forms, form=[1, 2] * 5)
    batch = batch_request.parse(request, "me", RequestCache(BEST_FIT).at(state), lambda _: None)
    assert isinstance(batch.envelopes, CommandColumns) == is_columnar
