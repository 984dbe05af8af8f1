"""Elastic pool sizing: how many nodes each pool should have.

A pool is usually an index into `node_templates` here, so that arrays can hold sets of pools.

Start with `sizes`, which packs waiting work onto spare nodes.

    what waits        `demand`, in units of `batch`, less what `turnover` expects to start anyway
    what exists       `nodes`
    which pool grows  `ranking`, or `spread` under a spread rule

These modules only compute. `decide.pools.scaling` orders and retires nodes.
"""
