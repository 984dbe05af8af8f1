"""The order history of an elastic pool.

An order for a machine fails if, for example, none registers within the pool's startup timeout.

`Machines` estimates the size of the next machine, since real ones seldom match their template
exactly. `Backoff` delays new orders after failures, as when the cloud provider is out of stock.
"""

from dataclasses import dataclass, replace
from typing import Final

from raftalloc.core.model.events import NodeRegistered
from raftalloc.core.model.fleet.pools import PoolSet
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU, Vector

USUAL_DEVIATION_PERCENT: Final = 10
"""A machine that differs more from its template may be faulty, so a second must confirm it."""
BACKOFF_TIMEOUTS_MAX: Final = 3
"""The longest delay after a failure, in startup timeouts."""
HOLD_TIMEOUTS_MAX: Final = 18
"""The longest delay for a pool that has shrunk since the failure, in startup timeouts."""


@dataclass(frozen=True, slots=True)
class Machines:
    """The machines of a pool's current template. Stored in snapshots.

    Attributes:
        first_order_id: Earlier orders were for another template.
        boot_ms: The time from the latest machine's order to its registration, or 0 if none has come.
        capacity: The amounts to expect of the next machine.
        devices: The GPUs to expect of it.
        attributes: The values to expect for the template's attribute keys.
        last_capacity: The amounts that the latest machine registered.
        last_devices: Its GPUs.
        last_attributes: Its values for the template's attribute keys.
    """

    pool: str
    first_order_id: int = 0
    boot_ms: int = 0
    capacity: Vector = ()
    devices: tuple[str, ...] = ()
    attributes: tuple[tuple[str, str], ...] = ()
    last_capacity: Vector = ()
    last_devices: tuple[str, ...] = ()
    last_attributes: tuple[tuple[str, str], ...] = ()

    def add(self, template: PoolSet, node: NodeRegistered, boot_ms: int) -> Machines:
        """Return the estimate after another machine has registered.

        Each amount is the median of the template and the last two machines, which ignores one
        outlier. For example, with 64 GB in the template, machines of 62 and then 16 GB give 62 GB.
        GPUs and attributes replace the template's only when two machines in a row agree.
        """
        node_capacity = dict(node.capacity)
        last_capacity = dict(self.last_capacity)
        node_attributes = dict(node.attributes)
        reported = tuple((key, node_attributes[key]) for key, _ in template.attributes)
        # A nonzero `self.boot_ms` means that there is a previous machine to compare with.
        are_devices_confirmed = (
            self.boot_ms and template.devices and node.devices == self.last_devices
        )
        devices = node.devices if are_devices_confirmed else template.devices
        expected = {}
        for kind, in_template in template.capacity:
            amount = node_capacity.get(kind, 0)
            if self.boot_ms:
                previous = last_capacity.get(kind, 0)
            else:  # The first machine counts twice if it is near the template, or else not at all.
                is_usual = abs(amount - in_template) * 100 <= in_template * USUAL_DEVIATION_PERCENT
                previous = amount if is_usual else in_template
            _, median, _ = sorted((in_template, previous, amount))
            # The GPU amount must agree with the list of devices, so it takes no median.
            expected[kind] = len(devices) * DEVICE_UNITS if kind == GPU else median
        return replace(
            self,
            boot_ms=max(boot_ms, 1),  # 0 would mean that no machine has registered.
            capacity=tuple((kind, amount) for kind, amount in expected.items() if amount),
            devices=devices,
            attributes=reported if reported == self.last_attributes else template.attributes,
            last_capacity=node.capacity,
            last_devices=node.devices,
            last_attributes=reported,
        )


@dataclass(frozen=True, slots=True)
class Backoff:
    """A pool's run of failed orders. Stored in snapshots.

    Attributes:
        failures: Attempts in a row that failed. Orders that were open together count once.
        reason: The removal reason of the latest failed order.
        next_order_id: A failed order with at least this ID counts as a new attempt.
        stock: The registered and ordered machines that the pool had left after the failure.
        peak: The most registered machines that it has had since the first failure. Exceeding it
            shows progress, and resets `failures` to 1.
    """

    pool: str
    failures: int
    reason: str
    failed_ms: int
    next_order_id: int
    stock: int
    peak: int

    def retry_ms(self, pool: PoolSet, machines: int) -> int:
        """Return the time until which a pool with this many machines may not grow beyond `stock`.

        The delay starts at a tenth of the startup timeout, and quadruples with each failure. A pool
        that has shrunk below `stock` waits longer. Otherwise a gang that needs more than the stock
        would keep ordering all but its last machine, and releasing them again.

        With a timeout of 10 minutes, successive delays are 1, 4, 16 and then 30 minutes. For a pool
        that has shrunk, they are 4, 16, 64 and then 180.
        """
        # From the fifth failure on, the delay is past both maximums, so the exponent can stop there.
        growth: int = 4 ** min(self.failures - 1, 4)
        delay_ms = pool.startup_ms * growth // 10
        if machines < self.stock:
            return self.failed_ms + min(4 * delay_ms, HOLD_TIMEOUTS_MAX * pool.startup_ms)
        return self.failed_ms + min(delay_ms, BACKOFF_TIMEOUTS_MAX * pool.startup_ms)

    def is_recent(self, pool: PoolSet, now_ms: int) -> bool:
        """Return whether another failure would continue this run instead of starting a new one."""
        # A run is remembered for twice the longest delay, plus the pool's cooldown.
        return now_ms < self.failed_ms + 2 * HOLD_TIMEOUTS_MAX * pool.startup_ms + pool.cooldown_ms
