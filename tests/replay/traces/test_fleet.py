"""Reading a fleet from a CSV file or a `uniform:` specification."""

import pytest

from raftalloc.errors import InvalidRequest
from raftalloc.replay.traces.fleet import NodeSpec, read_fleet

HEADER = "node_id,cpu_milli,memory_mib,num_gpu,gpu_model"
CLEAN = f"{HEADER}\nn1,8000,4096,1,L4\n"


def test_nodes_are_read_in_file_order(trace_file):
    rows = ("n2,64000,262144,2,P100", "n1,16000,65536,0,")
    assert read_fleet(trace_file(*rows, header=HEADER)) == [
        NodeSpec("n2", (("cpu", 64000), ("gpu", 2000), ("memory", 262144)), ("P100", "P100")),
        NodeSpec("n1", (("cpu", 16000), ("memory", 65536))),
    ]


@pytest.mark.parametrize(
    "text",
    [
        CLEAN.replace(",", ";"),
        CLEAN.replace(",", "\t"),
        CLEAN.replace(HEADER, "Node ID,CPU (milli),Memory (MiB),Num GPU,GPU Model"),
        f"\ufeffOur fleet\n\n{CLEAN}Total,8000,4096,1,\n",
    ],
)
def test_variants_equal_the_clean_file(tmp_path, text):
    (tmp_path / "nodes.csv").write_text(text, encoding="utf-8")
    assert read_fleet(str(tmp_path / "nodes.csv")) == [
        NodeSpec("n1", (("cpu", 8000), ("gpu", 1000), ("memory", 4096)), ("L4",))
    ]


def test_uniform_fleet_has_the_given_size():
    nodes = read_fleet("uniform:1300,cpu=64,memory=96")
    assert len({node.node_id for node in nodes}) == 1300
    assert nodes[7] == NodeSpec("u-0007", (("cpu", 64_000), ("memory", 98_304)))


def test_a_uniform_fleet_may_have_devices_and_other_kinds():
    [node] = read_fleet("uniform:1,cpu=0.5,disk.nvme=1.0009,gpu=2,gpu_model=A100")
    assert node.capacity == (("cpu", 500), ("disk.nvme", 1024), ("gpu", 2000))
    assert node.devices == ("A100", "A100")


@pytest.mark.parametrize(
    "given",
    [
        "uniform:",
        "uniform:0,cpu=1",
        "uniform:x,cpu=1",
        "uniform:99999999,cpu=1",
        "uniform:3",
        "uniform:3,cpu",
        "uniform:3,cpu=",
        "uniform:3,cpu=0",
        "uniform:3,cpu=-1",
        "uniform:3,cpu=nan",
        "uniform:3,cpu=1e30",
        "uniform:3,cpu=1,cpu=2",
        "uniform:3,gpu=1,gpu=1",
        "uniform:3,gpu=0.5",
        "uniform:3,gpu=65",
        "uniform:3,api_quota=5",
        "uniform:3,ram=5",
    ],
)
def test_invalid_uniform_fleet_is_rejected(given):
    with pytest.raises(InvalidRequest) as caught:
        read_fleet(given)
    assert caught.value.field == given
    assert caught.value.remedy


def test_duplicate_node_error_names_both_lines(trace_file):
    path = trace_file("n1,1,1,0,", "n1,2,2,0,", header=HEADER)
    with pytest.raises(
        InvalidRequest, match=r"line 3, column node_id: n1 is already defined on line 2"
    ):
        read_fleet(path)


def test_empty_fleet_is_rejected(trace_file):
    with pytest.raises(InvalidRequest, match="no nodes"):
        read_fleet(trace_file(header=HEADER))
