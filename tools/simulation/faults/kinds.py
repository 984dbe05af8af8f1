"""The kinds of fault, by the names that `--faults` takes."""

KILL = "kill"
KILL_ALL = "kill-all"
POWER_LOSS = "power-loss"
PAUSE = "pause"
ISOLATE = "isolate"
ONE_WAY = "one-way"
RING = "ring"
"""A partition in which each replica reaches only its two neighbours."""
CONNECTION_RESET = "connection-reset"
PACKET_LOSS = "packet-loss"
LATENCY = "latency"
CLOCK_DRIFT = "clock-drift"
CLOCK_JUMP = "clock-jump"
KILL_ON_MESSAGE = "kill-on-message"
LEADER_TRANSFER = "leader-transfer"
DISK_ERROR = "disk-error"
SLOW_DISK = "slow-disk"
THROTTLED_DISK = "throttled-disk"
"""Syncs that outlast an election timeout for some seconds, on one replica or on all."""
LAG = "lag"
"""A replica receives entries but applies none for some seconds, and the leader may then leave."""
BLOCKED_API = "blocked-api"
"""Nothing reaches one replica's API for some seconds. As the only fault, it must end no lease."""
FLOOD = "flood"
"""A burst of entries on the leader, which makes logs diverge under partitions."""
BIT_FLIP = "bit-flip"
LONG_OUTAGE = "long-outage"
LOST_SNAPSHOT = "lost-snapshot"
LOST_STORE = "lost-store"
ADD_MEMBER = "add-member"
REMOVE_MEMBER = "remove-member"
LOST_DISK = "lost-disk"
REPLACE_LEADER = "replace-leader"
EDGE = "edge"
"""Adds the pool clients, and failovers timed at their events (edges.py)."""
STALL = "stall"
"""Replaces all other faults by stalls of a whole cluster of one or three replicas (stalls.py)."""
UPGRADE = "upgrade"
"""Starts on the previous rules, and kills replicas while they rise (upgrades.py)."""

EVENTS = (
    LONG_OUTAGE,
    LOST_SNAPSHOT,
    LOST_STORE,
    KILL,
    KILL_ALL,
    POWER_LOSS,
    PAUSE,
    ISOLATE,
    ONE_WAY,
    RING,
    CONNECTION_RESET,
    CLOCK_JUMP,
    LEADER_TRANSFER,
    DISK_ERROR,
    FLOOD,
)
"""Injected at random moments by the nemesis."""
CHANGES = (ADD_MEMBER, REMOVE_MEMBER, LOST_DISK, REPLACE_LEADER)
"""Membership changes, which the operator makes one at a time."""
CONDITIONS = (PACKET_LOSS, LATENCY, CLOCK_DRIFT, KILL_ON_MESSAGE, SLOW_DISK)
"""Present throughout a run."""
SLOWDOWNS = (THROTTLED_DISK, LAG, BLOCKED_API)
"""Injected one after another, beside the other faults (slowdowns.py)."""
ALL = (*EVENTS, *CHANGES, *CONDITIONS, *SLOWDOWNS, EDGE, STALL)
OPT_IN = (BIT_FLIP, UPGRADE)
"""Run only when selected by name. Some oracles do not hold after a bit flip."""
