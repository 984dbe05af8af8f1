"""A fake of the GPU driver's C library, beneath the real NVML binding.

In this process, use the `cards` fixture. For other processes, use `SharedDriver`.
`PROFILES` has a card for each behaviour of drivers and jobs.
"""

import ctypes
import itertools
import json
import os
import time
from bisect import bisect_right, insort
from dataclasses import dataclass, field
from operator import itemgetter
from pathlib import Path

import pynvml
import pytest

SAMPLE_US = 200_000
FULL_MEMORY_MHZ = 9_500
ENGINES = {1: "busy", 2: "traffic", 3: "encoder", 4: "decoder", 8: "jpeg", 9: "optical_flow"}
"""The attributes of `Card` that are engines, by NVML's sampling type."""
_ENGINE_QUERIES = {
    "EncoderUtilization": "encoder",
    "DecoderUtilization": "decoder",
    "JpgUtilization": "jpeg",
    "OfaUtilization": "optical_flow",
}
_TIME = itemgetter(0)
now_s = time.time  # noqa: TID251 - the driver stamps its samples with the system's time

# This module takes the place of the binding in other processes.
_BINDING = """
import runpy
with open({binding!r}) as source:
    exec(source.read())
fake = runpy.run_path({fake!r})
fake["install"](fake["SharedDriver"]({directory!r}), setattr)
"""


@dataclass
class Card:
    """A GPU. `busy` is a percentage, or None if the card gives no readings.

    Attributes:
        traffic: The percentage of time in which memory is read or written.
        encoder: A percentage, or None without that engine. So are `decoder`, `jpeg` and `optical_flow`.
        pids: The compute processes. `graphics_pids` are those that draw.
        process_details: `(pid, command, used MiB)` for each process of which the driver knows that.
        reserved_mib: The driver's own memory. None stands for a driver that does not tell it apart.
        open_s: How long it takes to open the card.
        buffer_s: The length of the driver's buffer of samples, or 0 if it has none.
        unbuffered: The engines that have no buffer, even if the others do.
        stops_at_s: From this time, an engine's buffer gains samples only while the engine works.
        errors: NVML's error code for each query that fails, such as `{"Samples": 999}`.
        changes: By engine, each time that its percentage changes, with the value.
    """

    uuid: str
    model: str = "H100"
    memory_mib: int = 81_559
    capability: tuple = (9, 0)
    busy: int | None = 0
    instances: list | None = None
    used_mib: int = 0
    pids: tuple = ()
    graphics_pids: tuple = ()
    process_details: tuple = ()
    reserved_mib: int | None = 0
    open_s: float = 0.0
    buffer_s: float = 15.0
    open_count: int = 0
    persistent: bool = True
    traffic: int = 0
    encoder: int | None = None
    decoder: int | None = None
    jpeg: int | None = None
    optical_flow: int | None = None
    has_display: bool = False
    memory_mhz: int = FULL_MEMORY_MHZ
    unbuffered: tuple = ()
    stops_at_s: float | None = None
    errors: dict = field(default_factory=dict)
    changes: dict = field(default_factory=dict)

    def __post_init__(self):
        self.changes = {
            name: [(0.0, getattr(self, name))] for name in ENGINES.values()
        } | self.changes

    def __setattr__(self, name, value):
        if name in ENGINES.values() and hasattr(self, "changes"):
            insort(self.changes[name], (now_s(), value), key=_TIME)
        super().__setattr__(name, value)

    def work(self, engine, start_s, end_s, percent):
        """Make an engine work during a period, which may lie ahead. Periods must not overlap."""
        resting = self.changes[engine][0][1]
        insort(self.changes[engine], (start_s, percent), key=_TIME)
        insort(self.changes[engine], (end_s, resting), key=_TIME)
        return self

    def percent(self, engine):
        """Return the utilization at this instant, which hides a burst sooner than a real driver does."""
        changes = self.changes[engine]
        return changes[bisect_right(changes, now_s(), key=_TIME) - 1][1]

    def peak(self, engine, start_s, end_s):
        """Return an engine's highest utilization during a period."""
        changes = self.changes[engine]
        first = max(bisect_right(changes, start_s, key=_TIME) - 1, 0)
        last = bisect_right(changes, end_s, key=_TIME)
        return max([percent or 0 for _, percent in changes[first:last]], default=0)

    def samples(self, engine, since_us):
        """Return the buffer's later samples, each with the highest use during its period."""
        end_us = int(now_s() * 1e6) // SAMPLE_US * SAMPLE_US
        size = int(self.buffer_s * 1e6) // SAMPLE_US
        samples = []
        while end_us > since_us and len(samples) < size:
            percent = self.peak(engine, (end_us - SAMPLE_US) / 1e6, end_us / 1e6)
            if percent or self.stops_at_s is None or end_us <= self.stops_at_s * 1e6:
                samples.append((end_us, percent))
                end_us -= SAMPLE_US
            else:  # Skip the pause, which may be long.
                earlier = [at for at, _ in self.changes[engine] if at * 1e6 <= end_us - SAMPLE_US]
                resumes_us = (
                    int(max([self.stops_at_s, *earlier]) * 1e6) // SAMPLE_US + 1
                ) * SAMPLE_US
                end_us = min(end_us - SAMPLE_US, resumes_us)
        return samples[::-1]


def _in_bursts(card, start_s, end_s):
    for burst_s in range(int(start_s), int(end_s), 20):
        card.work("busy", burst_s, burst_s + 0.4, 1)
    return card


def _failing_encoder(card, start_s, end_s):
    card.errors = {"EncoderUtilization": pynvml.NVML_ERROR_UNKNOWN}
    return card.work("encoder", start_s, end_s, 95)


def _with_driver(card, **values):
    for name, value in values.items():
        setattr(card, name, value)
    return card


DRIVER_PROFILES = {
    "advancing buffer": lambda card, _start_s, _end_s: card,
    "stopping buffer": lambda card, start_s, _end_s: _with_driver(card, stops_at_s=start_s),
    "no buffer": lambda card, _start_s, _end_s: _with_driver(card, buffer_s=0),
}
JOB_PROFILES = {
    "video only": lambda card, start_s, end_s: card.work("encoder", start_s, end_s, 95),
    "copies only": lambda card, start_s, end_s: card.work("traffic", start_s, end_s, 2),
    "short bursts": _in_bursts,
    "failing queries": _failing_encoder,
}
PROFILES = DRIVER_PROFILES | JOB_PROFILES
"""Each gives a behaviour to a card with an encoder, for a job that works from `start_s` to `end_s`."""


class SharedDriver:
    """Cards that several processes see and change, as a file of changes in `directory`."""

    def __init__(self, directory):
        self._directory = Path(directory).absolute()
        self._path = self._directory / "cards.jsonl"

    def environment(self):
        """Return the variables with which a process and its children get this driver."""
        self._directory.mkdir(parents=True, exist_ok=True)
        self._path.touch()
        paths = {"binding": pynvml.__file__, "fake": __file__, "directory": str(self._directory)}
        (self._directory / "pynvml.py").write_text(_BINDING.format(**paths))
        search_path = filter(None, (str(self._directory), os.environ.get("PYTHONPATH")))
        return {"PYTHONPATH": os.pathsep.join(search_path)}

    def set(self, uuid, **values):
        """Add a card, or change its attributes. With `lost=True`, it cannot be opened."""
        self._directory.mkdir(parents=True, exist_ok=True)
        with self._path.open("a") as file:
            file.write(json.dumps([now_s(), uuid, values]) + "\n")

    def __len__(self):
        return len(self._read())

    def __getitem__(self, index):
        values = self._read()[index]
        return None if values.pop("lost", False) else Card(**values)

    def _read(self):
        cards = {}
        for at, uuid, values in map(json.loads, self._path.read_text().split("\n")[:-1]):
            card = cards.setdefault(uuid, {"uuid": uuid, "changes": {}})
            card |= values
            for engine in values.keys() & ENGINES.values():
                card["changes"].setdefault(engine, [(0.0, 0)]).append((at, values[engine]))
        return list(cards.values())


@pytest.fixture
def cards(monkeypatch):
    """The driver's GPUs. None stands for a GPU that this process may not open."""
    cards = [Card("GPU-aa"), Card("GPU-ab"), Card("GPU-c")]
    install(cards, monkeypatch.setattr)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    return cards


def install(cards, patch):
    """Make the binding see `cards`. `patch` works like `setattr`."""
    handles = {}
    numbers = itertools.count(1)

    def open_handle(card, out):
        if card is None:
            return pynvml.NVML_ERROR_NO_PERMISSION
        card.open_count += 1
        time.sleep(card.open_s)
        handle = next(numbers)
        handles[handle] = card
        ctypes.c_void_p.from_buffer(out).value = handle
        return pynvml.NVML_SUCCESS

    def call(name, *arguments):
        arguments = [getattr(each, "_obj", each) for each in arguments]
        if arguments and isinstance(arguments[0], pynvml.c_nvmlDevice_t):
            arguments[0] = handles[ctypes.cast(arguments[0], ctypes.c_void_p).value]
        query = name.removeprefix("nvmlDeviceGet").removesuffix("_v2")
        match query, *arguments:
            case _, Card(errors=errors), *_ if query in errors:
                return errors[query]
            case "nvmlInitWithFlags" | "nvmlShutdown", *_:
                pass
            case "Count", out:
                out.value = len(cards)
            case "HandleByIndex", index, out:
                try:
                    card = cards[index.value]
                except IndexError:  # A test removed it after another thread had counted the cards.
                    return pynvml.NVML_ERROR_INVALID_ARGUMENT
                return open_handle(card, out)
            case "MigMode", card, current, _ if card.instances is not None:
                current.value = pynvml.NVML_DEVICE_MIG_ENABLE
            case "MaxMigDeviceCount", card, out:
                out.value = len(card.instances)
            case "MigDeviceHandleByIndex", card, index, out:
                return open_handle(card.instances[index.value], out)
            case "PersistenceMode", card, out:
                out.value = card.persistent
            case "UUID", card, out, _:
                out.value = card.uuid.encode()
            case "Name", card, out, _:
                out.value = card.model.encode()
            case "MemoryInfo", card, out if not name.endswith("_v2"):
                out.total = card.memory_mib << 20
                out.used = (card.used_mib + (card.reserved_mib or 0)) << 20
            case "MemoryInfo", card, out if card.reserved_mib is not None:
                out.total = card.memory_mib << 20
                out.used = card.used_mib << 20
                out.reserved = card.reserved_mib << 20
            case "CudaComputeCapability", card, major, minor:
                major.value, minor.value = card.capability
            case "ComputeRunningProcesses_v3", card, count, out:
                return _copy_processes(card, card.pids, count, out)
            case "GraphicsRunningProcesses_v3", card, count, out:
                return _copy_processes(card, card.graphics_pids, count, out)
            case "nvmlSystemGetProcessName", pid, out, _:
                return _copy_process_name(handles.values(), pid.value, out)
            case _:
                return _report_activity(query, *arguments)
        return pynvml.NVML_SUCCESS

    patch(pynvml, "_LoadNvmlLibrary", lambda: None)
    patch(pynvml, "_nvmlGetFunctionPointer", lambda name: lambda *args: call(name, *args))


def _report_activity(query, *arguments):
    match query, *arguments:
        case "UtilizationRates", card, out if card.busy is not None:
            out.gpu, out.memory = card.percent("busy"), card.percent("traffic")
        case _, card, out, period_us if query in _ENGINE_QUERIES:
            if (percent := card.percent(_ENGINE_QUERIES[query])) is None:
                return pynvml.NVML_ERROR_NOT_SUPPORTED
            out.value, period_us.value = percent, SAMPLE_US
        case "Samples", card, sampling_type, since, kind, count, out:
            return _copy_samples(card, ENGINES[sampling_type.value], since.value, kind, count, out)
        case "DisplayActive", card, out:
            out.value = card.has_display
        case "ClockInfo", card, clock, out if clock.value == pynvml.NVML_CLOCK_MEM:
            out.value = card.memory_mhz
        case "MaxClockInfo", _, clock, out if clock.value == pynvml.NVML_CLOCK_MEM:
            out.value = FULL_MEMORY_MHZ
        case _:
            return pynvml.NVML_ERROR_NOT_SUPPORTED
    return pynvml.NVML_SUCCESS


def _copy_processes(card, pids, count, out):
    has_room = count.value >= len(pids)
    count.value = len(pids)
    if not has_room:
        return pynvml.NVML_ERROR_INSUFFICIENT_SIZE
    used = {pid: used_mib << 20 for pid, _, used_mib in card.process_details}
    for row, pid in enumerate(pids):
        out[row].pid = pid
        out[row].usedGpuMemory = used.get(pid, pynvml.NVML_VALUE_NOT_AVAILABLE_ulonglong.value)
    return pynvml.NVML_SUCCESS


def _copy_process_name(cards, pid, out):
    commands = {each: command for card in cards for each, command, _ in card.process_details}
    if pid not in commands:
        return pynvml.NVML_ERROR_NOT_FOUND
    out.value = os.fsencode(commands[pid])
    return pynvml.NVML_SUCCESS


def _copy_samples(card, engine, since_us, kind, count, out):
    if not card.buffer_s or engine in card.unbuffered or card.percent(engine) is None:
        return pynvml.NVML_ERROR_NOT_SUPPORTED
    kind.value = pynvml.NVML_VALUE_TYPE_UNSIGNED_INT
    if out is None:
        count.value = int(card.buffer_s * 1e6) // SAMPLE_US + 1
        return pynvml.NVML_SUCCESS
    samples = card.samples(engine, since_us)
    if not samples:
        return pynvml.NVML_ERROR_NOT_FOUND
    count.value = len(samples)
    for row, (time_us, percent) in enumerate(samples):
        out[row].timeStamp, out[row].sampleValue.uiVal = time_us, percent
    return pynvml.NVML_SUCCESS
