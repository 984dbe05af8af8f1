"""The asyncio side of a Raft node. Start with `member` (the API); `driver` schedules ticks."""
