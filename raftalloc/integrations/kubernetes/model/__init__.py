"""Pods, Jobs, nodes and quantities, translated for raftalloc.

A `project_*` function reduces the JSON of a Kubernetes object to an immutable record of the fields
that the controller needs. The parent package defines *gate*, *ungate*, *agent* and *unmanaged*.
"""
