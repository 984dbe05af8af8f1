"""Read models computed as pure folds over events, without clocks, I/O or floats.

Each fold consumes events in log order and can be queried at any point. Results can be rebuilt from
the event store for any range. Start with `changes`.

    changes    the stream of usage changes that the folds consume
    tally      request outcomes, wait times (`waits`) and utilization (`usage`, `series`)
    fairness   dominant shares and Jain's index
    ledger     usage and cost accounting (with `opening`, `payers` and `rates`)
    rollups    the stored time series behind reports and history
"""
