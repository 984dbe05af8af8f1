"""Nodes and providers, their capacity and the indexes that placement uses.

Start with `inventory.Fleet`, which keeps its amounts in `matrix` under the columns of `kinds`.
`node_search`, `node_filters` and `node_index` find the best-fitting node for a request.
"""
