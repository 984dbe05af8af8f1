"""A process names the GPU grants that it has lost in its later requests for GPUs."""

import contextvars
import os
from unittest.mock import Mock

import pytest

from raftalloc.api.v1.allocator_pb2 import AllocateRequest
from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.client.handles import lost_grants
from raftalloc.client.handles.nesting import enter_block, is_in_block_of
from raftalloc.core.model.quantities import FORMER_GRANTS_MAX


@pytest.fixture(autouse=True)
def no_lost_grants():
    lost_grants._LOST.clear()
    yield
    lost_grants._LOST.clear()


def grant(number, devices=(0,), gpu=1_000):
    times = {"fencing_token": number, "granted_ms": number}
    return Allocation(id=number, node_id="n", devices=devices, resources={"gpu": gpu}, **times)


def named(**fields):
    request = AllocateRequest(**fields or {"resources": {"gpu": 1_000}})
    lost_grants.name_lost_grants(request, is_in_block_of)
    lost_grants.name_lost_grants(request, is_in_block_of)  # A request that lapsed is sent again.
    return [each.allocation_id for each in request.lost_grants]


def test_only_requests_for_gpus_name_lost_grants():
    lost_grants.record_lost(grant(1))
    lost_grants.record_lost(grant(2, devices=()))
    assert named() == named(gpu_memory_mib=1_024) == [1]
    assert named(terms={"alternatives": [{"resources": {"gpu": 500}}]}) == [1]
    assert named(resources={"cpu": 1_000}) == []


def test_request_for_another_process_names_none():
    lost_grants.record_lost(grant(1))
    with lost_grants.for_other_processes():
        assert named() == []


def test_grant_is_forgotten_once_all_its_cards_were_granted_whole():
    lost_grants.record_lost(grant(1, devices=(0, 1), gpu=2_000))
    lost_grants.forget_regained([grant(2), grant(3, devices=(1,), gpu=500)])
    assert named() == [1]
    lost_grants.forget_regained([grant(4, devices=(1,))])
    assert named() == []


def test_only_the_latest_grants_are_kept():
    for number in range(1, FORMER_GRANTS_MAX + 2):
        lost_grants.record_lost(grant(number))
    assert named() == list(range(2, FORMER_GRANTS_MAX + 2))


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_has_lost_nothing():
    lost_grants.record_lost(grant(1))
    if not (child := os.fork()):
        os._exit(len(lost_grants._LOST))
    assert os.waitpid(child, 0)[1] == 0


def test_request_that_is_requeued_says_that_it_is_for_this_process():
    request = AllocateRequest(resources={"gpu": 1_000}, on_preempt="ON_PREEMPT_REQUEUE")
    with lost_grants.for_other_processes():
        lost_grants.name_lost_grants(request, is_in_block_of)
    assert not request.same_process
    lost_grants.name_lost_grants(request, is_in_block_of)
    assert request.same_process


def test_every_kind_of_block_marks_its_grant():
    tracker = Mock(has_block=False)
    contextvars.Context().run(enter_block, [tracker])
    assert tracker.has_block
