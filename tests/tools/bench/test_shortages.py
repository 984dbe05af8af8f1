"""The workloads of `bench busy --case shortages` queue for what they claim to."""

import pytest

from tools.bench.busy.shortages import SHORTAGES
from tools.bench.busy.simulated.shortage_queue import ShortageQueue

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("shortage", SHORTAGES)
def test_unrelated_tasks_start_beside_the_queue(shortage):
    queue = ShortageQueue(shortage, depth=5)
    costs = queue.run(releases=10)
    assert queue.driver.waiting == 5
    assert costs.competing_grants < costs.grants / 2
    assert costs.attempts_per_grant >= 1


def test_digest_depends_only_on_the_workload():
    first, again, other = (ShortageQueue("gpu", 5, seed=seed).run(5) for seed in (1, 1, 2))
    assert first.digest == again.digest
    assert first.digest != other.digest
