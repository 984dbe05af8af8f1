"""The replica's side of the usage rollups, which a worker process folds, stores and queries."""
