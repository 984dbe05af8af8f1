"""A kind that nothing refers to gives up its column."""

import pytest

from raftalloc.core.model import rejections
from raftalloc.core.model.accounting.costs import Price, SetPrices
from raftalloc.core.model.commands import MeasureNode, RegisterNode, SetQueue, SetQuota
from raftalloc.core.model.fleet.pools import SetPool
from raftalloc.core.model.quantities import BASE_KINDS, KINDS_MAX
from raftalloc.core.model.quotas.quota_spec import ANY_VERSION
from raftalloc.core.model.records import DONE, GRANTED
from raftalloc.core.model.rules import RULES_3
from raftalloc.core.model.scheduling.placement_spec import Alternative, PlacementSpec
from tests.core.support.commands import allocate, code_of, node, quota, quota_with, reserve
from tests.core.support.harness import Harness

OLD = (("disk.old", 1),)
FILLER = {f"disk__{number}": 1 for number in range(KINDS_MAX - len(BASE_KINDS) - 1)}
FULL = (node("filler", cpu=1_000, **FILLER), node("box", disk__old=1))
REMOVE_OLD = node("box", cpu=1)
ADD_NEW = node("other", disk__new=1)


def test_new_kind_takes_the_column_and_none_of_the_history():
    harness = Harness(*FULL, SetQueue(half_life_ms=600_000), allocate(disk__old=1, duration_ms=9))
    harness.advance(1_000)
    column = harness.state.kinds.column("disk.old")
    harness.submit(REMOVE_OLD, ADD_NEW)
    assert harness.state.kinds.column("disk.new") == column
    assert not any(column in each for each in harness.state.quotas.history.offsets.values())
    assert code_of(harness.submit(allocate(disk__old=1))) == rejections.UNKNOWN_KIND
    assert harness.submit(allocate(disk__new=1)).status == GRANTED


@pytest.mark.parametrize(
    "users",
    [
        [allocate(disk__old=1)],
        [allocate(disk__old=1, duration_ms=1), allocate(disk__old=1, wait_ms=9_000)],
        [
            allocate(
                cpu=1,
                wait_ms=1,
                requeue=True,
                terms=PlacementSpec(alternatives=(Alternative(OLD),)),
            )
        ],
        [reserve(disk__old=1, start_ms=900_000, duration_ms=1_000)],
        [reserve(disk__old=1, start_ms=0, duration_ms=1_000, trigger="w", wait_ms=9_000)],
        [quota("a", disk__old=1)],
        [MeasureNode("box", (("disk.old", 1_000),), 9_000)],
        [quota_with("a", nominal=OLD)],
        [SetPrices((Price("disk.old", "", 1),), (), "USD")],
        [SetPool("elastic", ANY_VERSION, capacity=OLD, max_nodes=1)],
    ],
    ids=[
        "held",
        "pending",
        "requeue",
        "booked",
        "template",
        "limit",
        "load",
        "nominal",
        "price",
        "pool",
    ],
)
def test_kind_in_use_keeps_its_column(users):
    harness = Harness(*FULL, *users, REMOVE_OLD)
    harness.advance(10)
    assert code_of(harness.submit(ADD_NEW)) == rejections.LIMIT_REACHED


def test_released_rules_keep_every_kind():
    harness = Harness(*FULL, REMOVE_OLD, rules=RULES_3)
    assert code_of(harness.submit(ADD_NEW)) == rejections.LIMIT_REACHED


def test_model_that_no_quota_names_is_unused_although_its_cards_are_held():
    harness = Harness(FULL[0], node("box", ("A100",)), SetQuota("a", "", (("gpu:a100", 1_000),)))
    harness.submit(allocate(gpu=1_000), quota("a"))
    assert harness.submit(ADD_NEW).status == DONE
    assert not harness.state.quotas.used[:, harness.state.kinds.column("disk.new")].any()


def test_unused_custom_kind_can_move_to_a_provider():
    licence = (("licence", 1),)
    harness = Harness(RegisterNode("box", False, licence))
    on_provider = RegisterNode("server", True, licence)
    assert code_of(harness.submit(on_provider)) == rejections.WRONG_SCOPE
    assert harness.submit(REMOVE_OLD, on_provider, quota("a")).status == DONE
    assert harness.state.kinds.custom_on_providers == ["licence"]
