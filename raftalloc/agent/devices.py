"""Discover and measure NVIDIA GPUs. This is the only module that uses NVML.

NVML does not enumerate GPUs that the driver excludes. A GPU in MIG mode cannot run work itself, so
its instances are offered instead. The tests use a fake NVML, not hardware.

Without persistence mode, opening a card takes seconds. Never call the driver on an event loop.
"""

import math
import os
import time
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Final

import pynvml

from raftalloc.agent import host
from raftalloc.api.gpu_cards import (
    CARD_MEMORY_ATTRIBUTE,
    MEMORY_ATTRIBUTE,
    card_attributes,
)
from raftalloc.core.model.quantities import DEVICES_PER_NODE_MAX, NAME_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

    from raftalloc.api.gpu_cards import GpuCard

UNKNOWN_MODEL: Final = "nvidia"
BUSY_PERCENT: Final = 10
"""A GPU is in use from this share of its time or memory. An idle driver and a desktop need less."""
START_UP_S: Final = 3.0
"""The time allowed for the driver to initialize a card with ECC, during which utilization reads high."""
DISPLAY_TRAFFIC_PERCENT: Final = 10
"""Below this share of the memory's full speed, traffic on a card with a display is taken for its refresh."""
_JPEG_SAMPLES: Final = 8
_OPTICAL_FLOW_SAMPLES: Final = 9
"""Sampling types of NVML that older bindings do not name."""
_ABSENT: Final = (pynvml.NVML_ERROR_NOT_SUPPORTED, pynvml.NVML_ERROR_FUNCTION_NOT_FOUND)
"""The errors for an engine that the card does not have, or that the driver does not know."""
_NO_SAMPLES: Final = (*_ABSENT, pynvml.NVML_ERROR_NOT_FOUND, pynvml.NVML_ERROR_INVALID_ARGUMENT)
"""The errors for a missing or empty buffer. An unknown type and a size of 0 are invalid arguments."""


@dataclass(frozen=True, slots=True)
class Engine:
    """A part of a GPU whose work the driver measures separately.

    Attributes:
        percent: Share of the driver's last sample period in which it worked, or None if a query failed.
        samples: The driver's buffer of such values, by their time in microseconds.
        is_auxiliary: It only prepares data for other engines, and many drivers have no buffer for it.
    """

    percent: int | None
    samples: Mapping[int, int] = field(default_factory=dict)
    is_auxiliary: bool = False


@dataclass(frozen=True, slots=True)
class GpuProcess:
    """A process on a GPU. Its name is empty, and its memory 0, if the driver does not tell."""

    pid: int
    name: str
    used_mib: int


@dataclass(frozen=True, slots=True)
class Gpu:
    """A GPU or MIG instance. Properties that the driver does not report are None.

    Attributes:
        index: The number shown by nvidia-smi, or `GPU:INSTANCE` for a MIG instance.
        engines: The engines that it has, by name.
        process_ids: The processes that have a compute context on it.
        processes: The compute and graphics processes, the largest first.
    """

    index: str
    uuid: str
    model: str
    memory_bytes: int | None
    compute_capability: tuple[int, int] | None
    engines: Mapping[str, Engine]
    memory_used_bytes: int = 0
    process_ids: frozenset[int] = frozenset()
    processes: tuple[GpuProcess, ...] = ()

    @property
    def memory_gb(self) -> int:
        """The size to the nearest GB, because an "80 GB" card reports slightly less."""
        return round((self.memory_bytes or 0) / (1 << 30))

    @property
    def busy_percent(self) -> int | None:
        """The utilization of the busiest engine. It is 0 only if all engines report that."""
        percents = [engine.percent for engine in self.engines.values()]
        return max(filter(None, percents), default=None if None in percents else 0)

    @property
    def is_in_use(self) -> bool:
        memory_percent = 100 * self.memory_used_bytes / (self.memory_bytes or math.inf)
        return max(self.busy_percent or 0, memory_percent) >= BUSY_PERCENT


def usable_gpus() -> list[Gpu]:
    """Return the devices that `CUDA_VISIBLE_DEVICES` allows, or none without a driver."""
    return select_usable(_all_gpus(), os.environ.get("CUDA_VISIBLE_DEVICES"))


def select_usable(gpus: list[Gpu], visible: str | None) -> list[Gpu]:
    """Return the devices that a value of `CUDA_VISIBLE_DEVICES` allows."""
    return (gpus if visible is None else _select(gpus, visible))[:DEVICES_PER_NODE_MAX]


def gpu_attributes(gpus: Sequence[Gpu]) -> dict[str, str]:
    """Return node attributes. A single number is the minimum over `gpus`, so `>=` holds for every device."""
    if not gpus:
        return {}
    attributes = card_attributes([gpu.index for gpu in gpus], [gpu.uuid for gpu in gpus])
    if len({gpu.model for gpu in gpus}) == 1:
        attributes["gpu.model"] = gpus[0].model
    if all(gpu.memory_bytes for gpu in gpus):
        sizes = [gpu.memory_gb for gpu in gpus]
        attributes[MEMORY_ATTRIBUTE] = str(min(sizes))
        if len(set(sizes)) > 1:
            attributes[CARD_MEMORY_ATTRIBUTE] = ",".join(map(str, sizes))
    major, minor = min(gpu.compute_capability or (0, 0) for gpu in gpus)
    if major:
        attributes["gpu.compute_capability"] = f"{major}.{minor}"
    return attributes


def cuda_visible_devices(cards: Sequence[GpuCard], unnamed_count: int = 0) -> str:
    """Return the `CUDA_VISIBLE_DEVICES` value for an allocation's cards on this machine.

    CUDA may order GPUs differently, so NVML supplies the UUIDs that the node has not recorded.
    `unnamed_count` is the node's number of devices if it does not say which cards they are.
    """
    gpus = [] if all(card.uuid for card in cards) else _all_gpus()
    uuids = {gpu.index: gpu.uuid for gpu in gpus}
    if any(":" in index for index in uuids):  # A node registered by hand counts MIG instances.
        uuids |= {str(number): gpu.uuid for number, gpu in enumerate(gpus)}
    if unnamed_count:
        uuids |= _replace_hidden_cards([uuids.get(str(each), "") for each in range(unnamed_count)])
    return ",".join(card.uuid or uuids.get(card.index, card.index) for card in cards)


def card_numbers(cards: Sequence[GpuCard], visible: str) -> str:
    """Return the numbers that nvidia-smi shows here for `cards`, whose `cuda_visible_devices` is `visible`.

    They differ from the node's own in a container that sees only some cards.
    """
    names = visible.split(",")
    numbers = {gpu.uuid: gpu.index for gpu in read_gpus([card.index for card in cards])}
    if cards and not numbers.keys() >= set(names):
        numbers = {gpu.uuid: gpu.index for gpu in _all_gpus()}
    return ",".join(numbers.get(name, card.index) for card, name in zip(cards, names, strict=False))


def _replace_hidden_cards(uuids: Sequence[str]) -> dict[str, str]:
    """Map the devices that this process may not use to its other cards, if it has enough of them.

    No device takes another's card, because a caller who sees every card may hold that one.
    """
    visible = [gpu.uuid for gpu in usable_gpus()]
    hidden = [str(number) for number, uuid in enumerate(uuids) if uuid not in visible]
    spare = [gpu.uuid for gpu in _all_gpus() if gpu.uuid in visible and gpu.uuid not in uuids]
    return dict(zip(hidden, spare, strict=False)) if len(spare) >= len(hidden) else {}


def measure_gpus(numbers: Collection[str] | None = None) -> list[Gpu]:
    """Read the cards with these numbers, or all, and wait for any that the driver may be starting."""
    with _open_cards(numbers) as handles:
        cards = {index: list(_read_gpu(index, handle)) for index, handle in handles.items()}
        starting = [index for index in cards if _may_be_starting(handles[index], cards[index])]
        if starting:
            time.sleep(START_UP_S)
            cards |= {index: list(_read_gpu(index, handles[index])) for index in starting}
        return [gpu for gpus in cards.values() for gpu in gpus]


def busy_gpus(uuids: Sequence[str], numbers: Collection[str]) -> float | None:
    """Return the devices' total utilization in GPUs, or None unless all of them report it."""
    gpus = measure_gpus(numbers)
    busy = {gpu.uuid: gpu.busy_percent for gpu in gpus if gpu.busy_percent is not None}
    return sum(busy[uuid] for uuid in uuids) / 100 if busy.keys() >= set(uuids) else None


def other_cards_in_use(pids: Collection[int], visible: str) -> list[str]:
    """Return the numbers of the cards outside `visible` on which any of the processes computes."""
    gpus = _all_gpus()
    allowed = _select(gpus, visible)

    def is_confirmed(pid: int, gpu: Gpu) -> bool:
        # Many drivers report the host's process IDs, which in a container may match by chance.
        selected = host.initial_variable(pid, "CUDA_VISIBLE_DEVICES")
        return host.has_host_pids() or gpu in _select(gpus, selected)

    return [
        gpu.index
        for gpu in gpus
        if gpu not in allowed
        and any(is_confirmed(pid, gpu) for pid in gpu.process_ids.intersection(pids))
    ]


def _select(gpus: Sequence[Gpu], visible: str) -> list[Gpu]:
    """Select by index or unique UUID prefix. As in CUDA, an invalid entry ends the list."""
    last_number = max((_card_number(gpu.index) for gpu in gpus), key=int, default="0")
    failed = set(map(str, range(int(last_number)))) - {_card_number(gpu.index) for gpu in gpus}
    selected: list[Gpu] = []
    for entry in map(str.strip, visible.split(",")):
        if entry.startswith(("GPU-", "MIG-")):
            matches = [gpu for gpu in gpus if gpu.uuid.startswith(entry)]
            if len(matches) > 1:
                break
        else:
            matches = [gpu for gpu in gpus if _card_number(gpu.index) == entry]
        if not matches and entry not in failed:
            break
        selected += [gpu for gpu in matches if gpu not in selected]
    return selected


def _card_number(index: str) -> str:
    """Return the number of a GPU, or of the GPU that has a MIG instance."""
    return index.partition(":")[0]


def _all_gpus() -> list[Gpu]:
    return read_gpus(None)


def read_gpus(numbers: Collection[str] | None) -> list[Gpu]:
    """Read the cards with these numbers, or all."""
    with _open_cards(numbers) as handles:
        return [gpu for index, handle in handles.items() for gpu in _read_gpu(index, handle)]


@contextmanager
def _open_cards(numbers: Collection[str] | None) -> Iterator[dict[int, Any]]:
    """Yield the handles of the accessible cards by index: those with these numbers, or all."""
    try:
        pynvml.nvmlInit()
    except pynvml.NVMLError:
        yield {}
        return
    try:
        handles = {
            index: _query(pynvml.nvmlDeviceGetHandleByIndex, index)
            for index in range(_query(pynvml.nvmlDeviceGetCount) or 0)
            if numbers is None or str(index) in map(_card_number, numbers)
        }
        yield {index: handle for index, handle in handles.items() if handle is not None}
    finally:
        _query(pynvml.nvmlShutdown)


def _may_be_starting(handle: object, gpus: Sequence[Gpu]) -> bool:
    """Return whether opening the card may explain its load. So may a process in another container."""
    is_unexplained = any(gpu.busy_percent and not gpu.process_ids for gpu in gpus)
    return is_unexplained and not _query(pynvml.nvmlDeviceGetPersistenceMode, handle)


def _read_gpu(index: int, parent: object) -> Iterator[Gpu]:
    """Yield the GPU or its MIG instances."""
    handles = {str(index): parent}
    mig_mode = _query(pynvml.nvmlDeviceGetMigMode, parent)
    if mig_mode and mig_mode[0] == pynvml.NVML_DEVICE_MIG_ENABLE:
        handles = {
            f"{index}:{slot}": _query(pynvml.nvmlDeviceGetMigDeviceHandleByIndex, parent, slot)
            for slot in range(_query(pynvml.nvmlDeviceGetMaxMigDeviceCount, parent) or 0)
        }
    for name, handle in handles.items():
        if handle is None or not (uuid := _query(pynvml.nvmlDeviceGetUUID, handle)):
            continue
        model = _query(pynvml.nvmlDeviceGetName, handle) or UNKNOWN_MODEL
        # Version 1 counts the driver's reserved memory as used.
        memory = _query(pynvml.nvmlDeviceGetMemoryInfo, handle)
        use = _query(pynvml.nvmlDeviceGetMemoryInfo, handle, pynvml.nvmlMemory_v2) or memory
        processes = _query(pynvml.nvmlDeviceGetComputeRunningProcesses, handle) or []
        gpu = Gpu(
            index=name,
            uuid=uuid,
            model=model[:NAME_BYTES_MAX],
            memory_bytes=None if memory is None else memory.total,
            compute_capability=_query(pynvml.nvmlDeviceGetCudaComputeCapability, parent),
            engines=_read_engines(handle),
            memory_used_bytes=0 if use is None else use.used,
            process_ids=frozenset(process.pid for process in processes),
        )
        yield replace(gpu, processes=_name_processes(handle, processes))


def _name_processes(handle: object, computing: Sequence[Any]) -> tuple[GpuProcess, ...]:
    drawing = _query(pynvml.nvmlDeviceGetGraphicsRunningProcesses, handle) or []
    used_mib = {each.pid: (each.usedGpuMemory or 0) >> 20 for each in (*drawing, *computing)}
    largest_first = sorted(used_mib, key=lambda pid: (-used_mib[pid], pid))
    return tuple(GpuProcess(pid, _process_name(pid), used_mib[pid]) for pid in largest_first)


def _process_name(pid: int) -> str:
    """Return the program's name alone. The driver gives its path, and for some programs the arguments."""
    try:
        command: str = _query(pynvml.nvmlSystemGetProcessName, pid) or ""
    except UnicodeDecodeError:
        return ""
    return command.partition(" -")[0].rpartition("/")[2]


def _read_engines(handle: object) -> dict[str, Engine]:
    rates = _query(pynvml.nvmlDeviceGetUtilizationRates, handle)
    if rates is None:  # Every card can run kernels, so even an unsupported query means unknown.
        engines = {"kernels": Engine(None)}
    else:
        traffic = _read_buffer(handle, rates.memory, pynvml.NVML_MEMORY_UTILIZATION_SAMPLES)
        engines = {
            "kernels": _read_buffer(handle, rates.gpu, pynvml.NVML_GPU_UTILIZATION_SAMPLES),
            "copies": _without_display_traffic(handle, traffic),
        }
    optional = (
        ("encoder", pynvml.nvmlDeviceGetEncoderUtilization, pynvml.NVML_ENC_UTILIZATION_SAMPLES),
        ("decoder", pynvml.nvmlDeviceGetDecoderUtilization, pynvml.NVML_DEC_UTILIZATION_SAMPLES),
        ("jpeg", pynvml.nvmlDeviceGetJpgUtilization, _JPEG_SAMPLES),
        ("optical flow", pynvml.nvmlDeviceGetOfaUtilization, _OPTICAL_FLOW_SAMPLES),
    )
    for name, get_utilization, sampling_type in optional:
        try:
            percent, _period_us = get_utilization(handle)
        except pynvml.NVMLError as error:
            if error.value not in _ABSENT:
                engines[name] = Engine(None)
        else:
            engines[name] = _read_buffer(handle, percent, sampling_type)
    return engines


def _read_buffer(handle: object, percent: int, sampling_type: int) -> Engine:
    """Return the engine whose current utilization is `percent`, with its samples."""
    is_auxiliary = sampling_type in (_JPEG_SAMPLES, _OPTICAL_FLOW_SAMPLES)
    try:
        value_type, buffer = pynvml.nvmlDeviceGetSamples(handle, sampling_type, 0)
    except pynvml.NVMLError as error:
        if error.value not in _NO_SAMPLES:  # The buffer may hold a burst.
            return Engine(percent or None)
        return Engine(percent, {}, is_auxiliary)
    if value_type != pynvml.NVML_VALUE_TYPE_UNSIGNED_INT:
        return Engine(percent, {}, is_auxiliary)
    samples = {each.timeStamp: each.sampleValue.uiVal for each in buffer if each.timeStamp}
    return Engine(percent, samples, is_auxiliary)


def _without_display_traffic(handle: object, traffic: Engine) -> Engine:
    """Drop the memory traffic that refreshing a screen may explain.

    An idle card slows its memory down, so the same refresh takes a larger share of the time.
    """
    if not _query(pynvml.nvmlDeviceGetDisplayActive, handle):
        return traffic
    mhz = _query(pynvml.nvmlDeviceGetClockInfo, handle, pynvml.NVML_CLOCK_MEM)
    full_mhz = _query(pynvml.nvmlDeviceGetMaxClockInfo, handle, pynvml.NVML_CLOCK_MEM)
    least = DISPLAY_TRAFFIC_PERCENT * (full_mhz / mhz if mhz and full_mhz else 1)

    def work(percent: int) -> int:
        return percent if percent >= least else 0

    return Engine(
        None if traffic.percent is None else work(traffic.percent),
        {time_us: work(percent) for time_us, percent in traffic.samples.items()},
    )


def _query(function: Callable[..., Any], *arguments: object) -> Any:
    """Call NVML, returning None if the device or driver cannot answer."""
    try:
        return function(*arguments)
    except pynvml.NVMLError:
        return None
