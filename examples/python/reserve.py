"""Book capacity for a window. While it is open, pass `reservation.id` as `reservation_id`."""

from datetime import UTC, datetime, timedelta

from raftalloc import SyncResourceManager

with SyncResourceManager(data_dir="data") as manager:
    manager.register_node("box", {"cpu": 64}, devices=["A100"] * 4)
    reservation = manager.reserve_resources(
        workflow_id="quarterly_audit",
        start_time=datetime.now(UTC) + timedelta(hours=1),
        duration="2h",
        resources={"cpu": 8, "gpu": 1},
    )
    print(reservation.success, reservation.id)
