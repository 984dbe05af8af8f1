"""The allocator: a deterministic state machine from log entries to events and outcomes.

Every replica passes the same entries (timestamped batches of commands) to `machine.apply` in log
order. Each command is decided by a generator that reads the state and yields events. `evolve`
applies each event before the generator resumes. Around every command, `settle` fires timers and
admits pending requests. Rejections are return values and are also recorded as events. As a result,

    state == fold(events)

holds byte for byte on every replica, and queries can run against any retained log index.

Start with `machine`. Beside it, `settle` runs the timers and `invariants` checks a state. The other
layers, highest first:

    query       read-only views and explanations
    codec       serialization of entries, events and snapshots
    fastpath    batched equivalents of the most common commands
    evolve      event handlers
    throttle    rate limits, circuit breakers and billed calls
    decide      command handlers
    preemption  victim selection and quota reclaim
    scheduler   admission, queue order and backfill
    placement   node filtering and scoring
    fairshare   dominant resource fairness and Fair Tree
    quota       quota checks, bursts, adjustments and delegation
    access      roles, and the part of the cluster that a caller sees
    state       tables and indexes
    encoding    columnar layout of records
    model       commands, events and other value types
    columnar    generic array-based data structures
    work        counting of work, so that long computations can pause

To stay deterministic, the core uses no clock, randomness, threads, sockets, files, environment,
logging, sets, `hash()` or floats. Ties are broken by registration order. A test scans the source to
enforce these restrictions.
"""
