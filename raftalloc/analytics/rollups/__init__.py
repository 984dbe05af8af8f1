"""Usage rollups: time series and allocation history, folded from the event log, which they outlive.

`fold` turns events into *facts*: timed changes to a measure. `writer` sums facts into chunks that cover a
minute, an hour or a day, and `reader` answers a query from the coarsest chunks that fit its period.

    measures, query           the measures, dimensions, queries and results
    frames, facts             dictionary-encoded columns, with exact sums
    batch                     the events of many blocks as columns
    labels                    node classes, pools and quota paths
    allocations, reservations, supply, demand, activity     the parts of the fold
    capacity/                 peaks, and the causes of waiting over time
    seeding                   starting from a snapshot when earlier events are gone
    chunks                    the store's tiers and interface
    report, history           usage reports and allocation history

Each replica folds its own event log. A follower reads pages of blocks from the event store and sends them over
a socket to a worker process, which keeps the chunks in SQLite and answers the servicers' queries. The cost of a
query follows the number of groups, not of grants.

The fold slows down while the machine is busy, unless a query or retention waits for it. Tests require its
results to equal those of `tests/analytics/reference_ledger.py`, which replays events one by one.

Durability
----------

Chunks commit together with a checkpoint of the fold. Retention is held at the checkpoint, so a crash only
repeats work. If folding has failed for an hour, the hold is released to protect the disk.

A replica that lacks events copies the rollups of another. Failing that, it continues from its oldest snapshot,
and records from when the rollups are complete.

Add a measure or a computation
------------------------------

Declare a measure in `measures.py`, add its facts in the part of the fold that sees the event, and list it in
`rollups.proto`. A new measure is empty for the time before the upgrade. To compute on query results off the
event loop, add a function to `server/worker/rollup_tasks.py` and call it with `RollupReads.run`, which applies
the caller's scope.
"""
