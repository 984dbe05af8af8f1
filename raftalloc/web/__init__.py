"""The web UI: a client of the public API that serves a single-page application.

`server` checks each request and routes it, and `sessions` maps it to a user's credentials. The page
polls the reads in `queries` through that user's `cache`, and sends the writes in `actions`. The page
itself is in `static`: plain ES modules, one for each page, with no build step. A page
names the queries that it needs, and `store.js` polls them. Charts use uPlot, which is in `static/vendor`
with its license. Restart `raftalloc ui` to load changed files.
"""
