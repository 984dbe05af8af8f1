"""A fake of the GPU driver's C library, beneath the real NVML binding."""

import ctypes
from dataclasses import dataclass

import pynvml
import pytest


@dataclass
class Card:
    uuid: str
    model: str = "H100"
    memory_mib: int = 81_559
    capability: tuple = (9, 0)
    busy: int | None = 0
    instances: list | None = None
    used_mib: int = 0
    pids: tuple = ()


@pytest.fixture
def cards(monkeypatch):
    """The driver's GPUs. None stands for a GPU that this process may not open."""
    cards = [Card("GPU-aa"), Card("GPU-ab"), Card("GPU-c")]
    install(cards, monkeypatch.setattr)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    return cards


def install(cards, patch):
    """Make the binding see `cards`. `patch` works like `setattr`."""
    handles = []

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
                out.used = card.used_mib << 20
            case "CudaComputeCapability", card, major, minor:
                major.value, minor.value = card.capability
            case "UtilizationRates", card, out if card.busy is not None:
                out.gpu = card.busy
            case "ComputeRunningProcesses_v3", card, count, out:
                if count.value < len(card.pids):
                    count.value = len(card.pids)
                    return pynvml.NVML_ERROR_INSUFFICIENT_SIZE
                count.value = len(card.pids)
                for row, pid in enumerate(card.pids):
                    out[row].pid = pid
            case _:
                return pynvml.NVML_ERROR_NOT_SUPPORTED
        return pynvml.NVML_SUCCESS

    patch(pynvml, "_LoadNvmlLibrary", lambda: None)
    patch(pynvml, "_nvmlGetFunctionPointer", lambda name: lambda *args: call(name, *args))
