"""Local copies of pods, nodes, Jobs and allocations, with their indexes. `view` joins them."""
