"""Keep the GPUs of each Kubernetes ResourceClaim charged exactly once, while its pods come and go.

Each pod has its own raftalloc allocation, but several pods can share one claim. So one of them is charged for
the claim, normally the one with the highest priority (`caches.claims` chooses it). If no allocation included
the claim's GPUs, raftalloc would grant them and their quota to other work while they are still in use.

Suppose that the pods `trainer`, `evaluator` and `exporter` name the same claim for one GPU:

1. While all three wait at their scheduling gates, each requests the GPU, since any could be the first to start.
   `trainer` is granted first and is charged for the claim. The others then need only their CPU and memory.
2. `trainer` finishes. The controller adds the GPU to the allocation of `evaluator`, even beyond the quota,
   and only then releases that of `trainer`. So the GPU never looks free.
3. Step 2 is not always possible, as when the GPU was taken (drawn) from a reservation. The allocation of `trainer`
   then outlives its pod and shrinks to the GPU. It keeps its own priority and duration, and is released once another
   allocation has the GPU.
4. An operator terminates the allocation that has the GPU. (A duration or a preemption can end it too.) raftalloc
   at once grants the GPU to `batch`, an unrelated pod. The controller leaves `batch` gated, releases that grant,
   and charges one of the claim's remaining pods, say `exporter`. `batch` joins the queue again.
5. If the allocation of `exporter` cannot be enlarged either, the controller requests a second allocation for
   that pod, which has the GPU.
6. The claim's last pod ends. Whichever allocation has the GPU is released, and `batch` can start.

No pod is evicted because its charge has changed. Start with `charging`, which calls the next three modules:

    charging             adds GPUs to a pod's allocation (step 2), or falls back on steps 3 and 5
    ledger               records which allocation has each claim's GPUs, and which must be kept (step 3)
    recovery             takes back GPUs that were granted while they were in use (step 4)
    second_allocations   requests and resizes a pod's second allocation (step 5)
    shared_draws         keeps two pods from each taking a reserved GPU for the same claim (step 1)
"""
