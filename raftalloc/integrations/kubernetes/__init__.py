"""`raftalloc kubernetes`: a stateless controller between the Kubernetes API and the public API."""
