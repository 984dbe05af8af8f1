"""`node cordon --gpu` and `node uncordon --gpu`, against an embedded replica."""

import json

import pytest

from raftalloc.cli.output import Exit
from raftalloc.errors import InvalidRequest, Rejected

pytestmark = pytest.mark.slow


@pytest.fixture
def text(cli):
    cli("node register box cpu=4 --gpu T4:2 -a gpu.indices=2,3")

    def run(line, code=Exit.OK):
        return " ".join(cli(line, code).output.split())

    return run


def test_card_is_out_of_service_in_every_view_until_it_is_returned(cli, text):
    assert "GPU 3 of box is out of service" in text("node cordon box --gpu 3")
    assert "card 3 is out of service: cordoned" in text("node show box")
    assert "1 GPU out of service" in text("node list")
    assert "1 GPU out of service" in text("status")
    assert "OUT OF SERVICE" in text("usage")
    text("submit gpu=1 --duration 1h")
    assert "GPU 3 of node box is cordoned" in text("submit gpu=1", Exit.FAILURE)
    assert "GPU 3 of node box is cordoned" in text("explain gpu=1", Exit.FAILURE)
    assert "`raftalloc node uncordon box --gpu 3` returns it" in text("node uncordon box")
    assert "granted" in text("whatif 'uncordon box --gpu 3' 'submit gpu=1'")
    assert json.loads(cli("node show box --json").stdout)["devices"][1]["cordoned"]
    assert "in use" not in text("node uncordon box --gpu 3")
    assert "out of service" not in text("node show box").lower()
    text("node cordon box --gpu 2")
    assert "GPU 2 is still in use by an allocation" in text("node uncordon box --gpu 2")
    assert "card 3" in text("events read --type CardCordoned")
    assert "CardUncordoned" in text("audit log --json")


def test_wrong_card_changes_nothing(text):
    error = text("node cordon box --gpu 0", Exit.FAILURE)
    assert "no GPU with this number" in error
    assert "CARD column" in error
    assert "did you mean" not in error
    assert "is empty" in text("node cordon box --gpu ''", Exit.USAGE)
    assert "box: node, READY" in text("node show box")


def test_manager_takes_a_number_or_an_index(replica, text):
    replica.cordon("box", gpu=3)
    (node,) = replica.list_nodes()
    assert [card.out_of_service for card in node.gpus] == ["", "cordoned"]
    assert (node.state, node.reserved, node.out_of_service) == ("ready", {}, {"gpu": 1})
    replica.uncordon("box", gpu=node.gpus[1].index)
    assert not replica.list_nodes()[0].out_of_service
    with pytest.raises(Rejected, match="no GPU"):
        replica.cordon("box", gpu=0)
    with pytest.raises(InvalidRequest, match="gpu"):
        replica.cordon("box", gpu="")
