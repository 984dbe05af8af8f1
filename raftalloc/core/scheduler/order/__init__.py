"""Queue order: which pending request goes first.

`state.queue.order` states the order. Three modules apply it, with the help of `classes`, `requesters`,
`ranking_resources`, `victims` and `rows`:

    ranking   to queue buckets, for admission and backfill
    pairs     to two requests
    listing   to all requests, for queries

`cursors` selects the request to try within a bucket. `ageing` and `overtaking` find starved requests, and
`overdue` protects them. `preemptors_first` avoids starting a request that another would preempt at once.
"""
