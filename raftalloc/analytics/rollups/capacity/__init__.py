"""The part of the fold behind capacity advice.

needs              the placement requirements of a blocked request
inventory          the nodes, their use, and the requests that each suits
limits             quota limits and their use
causes             the reason that the fleet cannot place a request
blocked_requests   pending and rejected requests, by their cause at the time
peaks              true peaks of use and demand
tracker            feeds these from the fold

Its measures are internal:

- `peak`: Each rise above the hour's earlier values, by kind, pool and GPU model, so that an hour's sum is its
  peak.
- `plateau`: The level at the last review, which is the peak of an hour without events.
- `unmet`, `refused`: Waits and rejections by their cause at the time, with a sample of the requests'
  requirements.

A *review* applies the batched events and checks blocked requests against the copy. One runs each minute and
before a query. While requests are blocked, one also follows each entry, limited by a token bucket. Totals are
exact, but busy replicas may split them between causes slightly differently. A rejection's requirements come
from its command, since the event has none. A checkpoint from release 0.2.0 lacks the copy, so the follower
sends it from the replica's state.
"""
