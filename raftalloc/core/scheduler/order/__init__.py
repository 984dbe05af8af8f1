"""Queue order: which pending request goes first.

Start with `ranking`, which orders the queue buckets. `cursors` selects the request to try within a
bucket. `overdue` selects the requests to protect from starvation, and `preemptors_first` avoids
starting a request that another would preempt at once.
"""
