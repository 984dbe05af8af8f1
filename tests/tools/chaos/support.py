"""Events for the histories that the checks are tested on."""

from dataclasses import replace

from raftalloc.core.model import events as ev

SIZE = (("cpu", 4000), ("memory", 1024))
NODE = ev.NodeRegistered(
    "n", False, (("cpu", 8000), ("memory", 8192)), (), (("pool", "secure"),), static=True
)
BOOKING = ev.ReservationMade(
    9, "lab_01", "lab", "w", "lab", 1, SIZE, "n", ("n", "n"), (), start_ms=400, end_ms=900
)


def grant(number: int, **changes) -> ev.Granted:
    event = ev.Granted(
        number, number, "lab_01", "lab", f"job{number}", "lab", 1, SIZE, "n", ("n", "n"), (),
        token=number, expires_ms=0, ends_ms=0, lease_ttl_ms=0, reservation_id=0, waited_ms=0,
    )  # fmt: skip
    return replace(event, **changes)


def ended(number: int, reason: str = ev.RELEASED) -> ev.Ended:
    return ev.Ended(number, reason, "lab_01", f"job{number}", "n")
