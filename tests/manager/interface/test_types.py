"""The declared types cover what the managers accept. `typed_calls.py` has mypy check them."""

from annotationlib import Format, get_annotations
from dataclasses import fields

import pytest

from raftalloc import Allocation, Reservation, ResourceRequest, SyncAllocation, SyncReservation
from raftalloc.core.model.quantities import BASE_KINDS
from raftalloc.manager.acquire_options import AcquireOptions


def test_every_kind_and_request_field_is_a_typed_keyword():
    names = {*BASE_KINDS, *(each.name for each in fields(ResourceRequest))}
    assert names - AcquireOptions.__optional_keys__ == {"agent_id", "resources"}


@pytest.mark.parametrize(
    ("handle", "blocking"), [(Allocation, SyncAllocation), (Reservation, SyncReservation)]
)
def test_blocking_handle_declares_every_property(handle, blocking):
    names = {name for name, each in vars(handle).items() if isinstance(each, property)}
    declared = get_annotations(blocking, format=Format.STRING)
    assert {name for name in names if not name.startswith("_")} <= declared.keys()
