"""GPU discovery through the real NVML binding, over a fake of the driver's C library."""

import subprocess
from types import SimpleNamespace

import pytest

from raftalloc.agent.devices import (
    GpuProcess,
    busy_gpus,
    card_numbers,
    cuda_visible_devices,
    measure_gpus,
    other_cards_in_use,
    usable_gpus,
)
from raftalloc.agent.machine import discover
from raftalloc.api.gpu_cards import GpuCard
from tests.agent.fake_nvml import Card
from tests.agent.proc_files import write


def test_attributes_describe_the_weakest_gpu(cards):
    names = ("gpu.model", "gpu.memory_gb", "gpu.compute_capability")
    assert list(map(discover().attributes.get, names)) == ["H100", "80", "9.0"]
    cards[1:] = [Card("GPU-d", "Workstation", 24_576, (12, 0))]
    assert discover().devices == ("H100", "Workstation")
    assert list(map(discover().attributes.get, names)) == [None, "24", "9.0"]


def declared(*indices):
    return [GpuCard(index, "", "H100", busy=False) for index in indices]


def test_only_usable_devices_are_offered(cards, tmp_path):
    write(tmp_path, {"proc/driver/nvidia/gpus/0/information": "Model: X\nGPU Excluded: Yes\n"})
    cards[0] = None
    cards[1].instances = [None, Card("MIG-1", "H100 MIG 1g.10gb", busy=None)]
    assert discover(root=tmp_path).devices == ("H100 MIG 1g.10gb", "H100")
    assert cuda_visible_devices(declared("0", "1")) == "MIG-1,GPU-c"


@pytest.mark.parametrize(
    ("visible", "indices"),
    [("2, 0", "20"), ("", ""), ("-1", ""), ("0,7,1", "0"), ("GPU-ab,1", "1"), ("GPU-a", "")],
)
def test_cuda_visible_devices_is_honoured(cards, monkeypatch, visible, indices):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert [gpu.index for gpu in usable_gpus()] == list(indices)


def test_granted_cards_do_not_depend_on_the_callers_view(cards, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "1")
    assert cuda_visible_devices(declared("0", "2")) == "GPU-aa,GPU-c"
    cards.reverse()
    assert cuda_visible_devices([GpuCard("0", "GPU-aa", "H100", busy=False)]) == "GPU-aa"
    cards.clear()
    assert cuda_visible_devices(declared("0", "3")) == "0,3"


def test_failed_card_does_not_hide_the_visible_ones_after_it(cards, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,2")
    cards[0] = None
    assert [gpu.uuid for gpu in usable_gpus()] == ["GPU-c"]


def test_job_opens_only_its_own_cards(cards):
    cards[1].busy = 40
    assert card_numbers([GpuCard("1", "GPU-ab", "H100", busy=False)], "GPU-ab") == "1"
    assert busy_gpus(["GPU-ab"], ["1"]) == 0.4
    assert [card.open_count for card in cards] == [0, 2, 0]


def test_use_of_a_job_is_that_of_its_busiest_engine(cards):
    cards[0] = Card("GPU-aa", busy=1, encoder=95, decoder=60)
    assert busy_gpus(["GPU-aa"], ["0"]) == 0.95


def test_reserved_memory_is_no_use_unless_the_driver_cannot_tell(cards):
    cards[0].reserved_mib = cards[1].reserved_mib = 10_240
    cards[1].used_mib = cards[2].used_mib = 10_240
    cards[2].reserved_mib = None
    assert [gpu.is_in_use for gpu in measure_gpus()] == [False, True, True]
    assert discover().attributes["gpu.memory_gb"] == "80"


def test_card_names_its_processes_without_their_arguments(cards):
    cards[0].used_mib = cards[2].used_mib = 20_300
    cards[0].pids, cards[0].graphics_pids, cards[1].pids = (7, 8, 9), (6, 8), (5,)
    cards[0].process_details = (
        (6, "/opt/browser --key=a/b", 200),
        (8, "/usr/bin/python3", 20_000),
        (9, "\udcff", 100),
    )
    full, free, unexplained = measure_gpus()
    assert full.processes == (
        GpuProcess(8, "python3", 20_000),
        GpuProcess(6, "browser", 200),
        GpuProcess(9, "", 100),
        GpuProcess(7, "", 0),
    )
    assert (free.processes, unexplained.processes) == ((GpuProcess(5, "", 0),), ())


def test_load_from_opening_a_card_is_no_use_but_an_unseen_process_is(cards, monkeypatch):
    for card in cards[:2]:
        card.busy, card.persistent = 100, False

    def finish_start_up(_seconds):
        cards[0].busy = 0

    monkeypatch.setattr("raftalloc.agent.devices.time", SimpleNamespace(sleep=finish_start_up))
    assert [gpu.is_in_use for gpu in measure_gpus()] == [False, True, False]
    assert [card.open_count for card in cards] == [1, 1, 1]


@pytest.mark.parametrize(
    ("visible", "expected"),
    [
        ("2,3", "GPU-c,GPU-d"),
        ("3,2", "GPU-c,GPU-d"),
        ("1,2", "GPU-c,GPU-ab"),
        ("1,0", "GPU-aa,GPU-ab"),
        ("1", "GPU-aa,GPU-ab"),
    ],
)
def test_view_chooses_unnamed_cards_without_swapping_any(cards, monkeypatch, visible, expected):
    cards.append(Card("GPU-d"))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert cuda_visible_devices(declared("0", "1"), unnamed_count=2) == expected


@pytest.mark.parametrize(
    ("has_host_pids", "selected", "found"),
    [(True, "GPU-ab", ["0"]), (False, "GPU-ab", []), (False, "1", []), (False, "0", ["0"])],
)
def test_process_id_in_a_container_counts_only_on_a_card_that_the_process_selected(
    cards, monkeypatch, has_host_pids, selected, found
):
    monkeypatch.setattr("raftalloc.agent.host.has_host_pids", lambda: has_host_pids)
    with subprocess.Popen(
        ["/bin/sh", "-c", "echo; read _"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env={"CUDA_VISIBLE_DEVICES": selected},
    ) as process:
        process.stdout.readline()
        cards[0].pids = cards[1].pids = (1, process.pid)
        cards[2].pids = (1,)
        assert other_cards_in_use([process.pid], "GPU-ab") == found
