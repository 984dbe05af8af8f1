"""Elastic pool sizing: how many nodes each pool should have.

A pool's *node template* describes the nodes that it can add. Here a pool is usually an index into
`node_templates`, so that arrays can hold sets of pools. A *spare* node is an empty one that a pool
has, has ordered or may still order. An *unused* node is a spare one that needs no new order.

Start with `sizes`, which packs waiting work onto spare nodes.

    what waits        `demand`, in units of `batch`, less what `turnover` expects to start anyway
    what exists       `nodes`
    which pool grows  `ranking`, or `spread` under a spread rule

These modules only compute. `decide.pools.scaling` orders and retires nodes.

`state.rules.NAME` flags are defined in `core/model/rules.py`, and keep older clusters deciding as
released.
"""
