"""The limits of `Calls.Multiplex` and its long polls that client and server share."""

from typing import Final

PATH: Final = "/raftalloc.api.v1.Calls/Multiplex"
USER_AGENT: Final = "raftalloc"
"""Marks a client that leaves a replica by itself when that cannot serve. Those before 0.4.0 do not."""
CALLS_PER_MESSAGE_MAX: Final = 128
"""Bounds the work that one message causes in an event loop iteration."""
PACKED_BYTES_MAX: Final = 1 << 20
"""The size up to which calls or results share a message."""
DELAY_MS_MAX: Final = 250
"""The longest that a background call waits for others."""
REPLY_WAIT: Final = "raftalloc-reply-wait"
"""Request metadata: the milliseconds for which the reply to a queued `Allocate` may wait for its grant."""
REPLY_WAIT_MS_MAX: Final = 1_500
FOLLOWED_IDS_MAX: Final = 2_000
"""Allocations per `Notices.Follow`, which then fits the smallest `limits.message_bytes`."""
FOLLOWED_SESSIONS_MAX: Final = 16
WAITS_PER_CALL_MAX: Final = 128
"""Pending requests per `WaitForGrant` or `RenewWait`."""
