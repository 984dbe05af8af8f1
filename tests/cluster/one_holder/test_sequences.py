"""No ordinary sequence of commands and programs gives a card or a connection to two holders at once."""

from contextlib import closing

import pytest

from tests.agent.fake_nvml import install
from tests.cluster.one_holder.jobs import find_overlaps
from tests.cluster.one_holder.programs import CARDS
from tests.cluster.one_holder.sequence import Sequence

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(900)]

STEPS = 9
CI_SEEDS = (6, 34, 38)
SEEDS = [
    pytest.param(seed, marks=() if seed in CI_SEEDS else pytest.mark.long) for seed in range(100)
]


@pytest.mark.parametrize("seed", SEEDS)
def test_holders_never_overlap_and_every_remedy_works(seed, tmp_path, monkeypatch):
    install(CARDS, monkeypatch.setattr)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.delenv("RAFTALLOC_ENDPOINTS", raising=False)
    with closing(Sequence(tmp_path, seed)) as sequence:
        for _ in range(STEPS):
            sequence.step()
        sequence.step("guide")
    records = list(tmp_path.glob("*.uses"))
    assert records
    assert find_overlaps(records) == []


def test_overlap_on_one_card_is_detected(tmp_path):
    uses = {"long": "0 1\n0 5", "inside": "GPU-a 2", "later": "0 6", "beside": "1 2\n1 3"}
    for name, text in uses.items():
        (tmp_path / name).write_text(text)
    assert find_overlaps(list(tmp_path.iterdir())) == [("long", "inside")]
