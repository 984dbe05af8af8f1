"""Identify a booked resource by one integer, its *slot*, so that a NumPy column can hold it.

A resource kind's slot is its column: 0, 1, 2 and so on. A single GPU's slot is negative: -1 for
GPU 0, -2 for GPU 1. That is `~number`, which array code and inner loops write directly.
"""


def gpu_slot(number: int) -> int:
    return ~number


def is_gpu_slot(slot: int) -> bool:
    return slot < 0


def gpu_number(slot: int) -> int:
    return ~slot
