"""GPU discovery through the real NVML binding, over a fake of the driver's C library."""

import ctypes
from dataclasses import dataclass

import pynvml
import pytest

from raftalloc.agent.devices import cuda_visible_devices, usable_gpus
from raftalloc.agent.machine import discover
from raftalloc.agent.node import _renumbers_gpus
from raftalloc.agent.utilization import SMOOTHING_S, UtilizationMeter
from tests.agent.proc_files import write


@dataclass
class Card:
    uuid: str
    model: str = "H100"
    memory_mib: int = 81_559
    capability: tuple = (9, 0)
    busy: int | None = 0
    instances: list | None = None


@pytest.fixture
def cards(monkeypatch):
    """The driver's GPUs. None stands for a GPU that this process may not open."""
    cards, handles = [Card("GPU-aa"), Card("GPU-ab"), Card("GPU-c")], []

    def open_handle(card, out):
        if card is None:
            return pynvml.NVML_ERROR_NO_PERMISSION
        handles.append(card)
        ctypes.c_void_p.from_buffer(out).value = len(handles)
        return pynvml.NVML_SUCCESS

    def call(name, *arguments):
        arguments = [getattr(each, "_obj", each) for each in arguments]
        if arguments and isinstance(arguments[0], pynvml.c_nvmlDevice_t):
            arguments[0] = handles[ctypes.cast(arguments[0], ctypes.c_void_p).value - 1]
        match name.removeprefix("nvmlDeviceGet").removesuffix("_v2"), *arguments:
            case "nvmlInitWithFlags" | "nvmlShutdown", *_:
                pass
            case "Count", out:
                out.value = len(cards)
            case "HandleByIndex", index, out:
                return open_handle(cards[index.value], out)
            case "MigMode", card, current, _ if card.instances is not None:
                current.value = pynvml.NVML_DEVICE_MIG_ENABLE
            case "MaxMigDeviceCount", card, out:
                out.value = len(card.instances)
            case "MigDeviceHandleByIndex", card, index, out:
                return open_handle(card.instances[index.value], out)
            case "UUID", card, out, _:
                out.value = card.uuid.encode()
            case "Name", card, out, _:
                out.value = card.model.encode()
            case "MemoryInfo", card, out:
                out.total = card.memory_mib << 20
            case "CudaComputeCapability", card, major, minor:
                major.value, minor.value = card.capability
            case "UtilizationRates", card, out if card.busy is not None:
                out.gpu = card.busy
            case _:
                return pynvml.NVML_ERROR_NOT_SUPPORTED
        return pynvml.NVML_SUCCESS

    monkeypatch.setattr(pynvml, "_LoadNvmlLibrary", lambda: None)
    monkeypatch.setattr(
        pynvml, "_nvmlGetFunctionPointer", lambda name: lambda *args: call(name, *args)
    )
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    return cards


def test_attributes_describe_the_weakest_gpu(cards):
    names = ("gpu.model", "gpu.memory_gb", "gpu.compute_capability")
    assert list(map(discover().attributes.get, names)) == ["H100", "80", "9.0"]
    cards[1:] = [Card("GPU-d", "Workstation", 24_576, (12, 0))]
    assert discover().devices == ("H100", "Workstation")
    assert list(map(discover().attributes.get, names)) == [None, "24", "9.0"]


def test_only_usable_devices_are_offered(cards, tmp_path):
    write(tmp_path, {"proc/driver/nvidia/gpus/0/information": "Model: X\nGPU Excluded: Yes\n"})
    cards[0] = None
    cards[1].instances = [None, Card("MIG-1", "H100 MIG 1g.10gb", busy=None)]
    assert discover(root=tmp_path).devices == ("H100 MIG 1g.10gb", "H100")
    assert cuda_visible_devices([0, 1]) == "MIG-1,GPU-c"
    assert "gpu" not in UtilizationMeter().sample({}, 0)


@pytest.mark.parametrize(
    ("visible", "indices"),
    [("2, 0", "20"), ("", ""), ("-1", ""), ("0,7,1", "0"), ("GPU-ab,1", "1"), ("GPU-a", "")],
)
def test_cuda_visible_devices_is_honoured(cards, monkeypatch, visible, indices):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert [gpu.index for gpu in usable_gpus()] == list(indices)


def test_device_numbers_follow_the_agents_view(cards, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2")
    attributes = discover().attributes
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES")
    assert cuda_visible_devices([0], attributes) == "GPU-c"
    cards.clear()
    assert cuda_visible_devices([0, 3]) == "0,3"


def test_lost_gpu_renumbers_devices_but_an_added_one_does_not(cards):
    before = discover().attributes
    cards.append(Card("GPU-d"))
    assert not _renumbers_gpus(before, discover().attributes)
    cards[0] = None
    assert _renumbers_gpus(before, discover().attributes)


def test_gpu_use_is_a_smoothed_mean(cards):
    meter, cards[0].busy = UtilizationMeter(), 90
    assert meter.sample({}, 0) == {"gpu": 300}
    cards[0].busy = 0
    assert meter.sample({}, SMOOTHING_S / 2) == {"gpu": 150}
