"""Helpers for the tests of requests that wait at their own limit."""

from tests.core.support.commands import node

UNIT = 1_000


def gpu_node(name, cards=8):
    return node(name, devices=("a100",) * cards, cpu=64)


def has_started(harness, request_id):
    return any(each.request_id == request_id for each in harness.live_grants())
