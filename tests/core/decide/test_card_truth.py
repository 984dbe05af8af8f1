"""In random histories, a lost grant's GPU is withheld while its process runs, and for no other reason."""

from collections import Counter

import pytest

from tests.core.support.card_world import DRIVERS, CardWorld


@pytest.mark.parametrize("driver", DRIVERS)
def test_cards_follow_their_true_use(driver):
    counts = sum(
        (CardWorld(seed, driver, replicas=None).run(1_000) for seed in range(3)), Counter()
    )
    for case in "kept card", "restarts", "returned beside a resident", "consecutive grants":
        assert counts[case], case
    assert counts["back after another holder"]
    assert counts["grown between grants"]
    assert counts["started during a job"] or driver != "ids"
    assert counts["kept share"] or not driver.startswith("ids")


def test_restored_replicas_and_the_fast_path_agree():
    CardWorld(0, "ids").run(100)


@pytest.mark.heavy
@pytest.mark.parametrize("driver", DRIVERS)
@pytest.mark.parametrize("seed", range(3, 30))
def test_cards_follow_their_true_use_for_more_seeds(seed, driver):
    CardWorld(seed, driver, replicas=None).run(1_000)
