"""`raftalloc kubernetes`: a stateless controller between the Kubernetes API and the public API.

A pod opts in with a scheduling gate, which hides it from kube-scheduler. The controller requests the
pod's resources from raftalloc. After the grant it *ungates* the pod, and kube-scheduler binds it to a
node. The allocation then follows the pod, and is released once the pod is gone.

An *agent* is the raftalloc agent ID of one pod or one pod group. A pod with neither the gate nor an
allocation is *unmanaged*.

Start with `scheduling.scheduler`. A package imports only from lower rows:

    scheduling   the reconcilers of pods, groups and nodes
    election     the Lease, under which one instance acts at a time
    workloads    gang formation, requeueing and the handling of Jobs
    placement    requests, node affinity and preemption, in cooperation with kube-scheduler
    caches       local copies of the Kubernetes objects and the allocations
    writes       conditional changes to pods and Jobs
    model        immutable projections of the Kubernetes objects
    apiserver    the Kubernetes client
    runtime      work queues and watches
"""
