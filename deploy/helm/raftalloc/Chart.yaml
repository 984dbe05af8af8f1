apiVersion: v2
name: raftalloc
description: A replicated allocator of CPU, memory, GPUs and API quota, with its Kubernetes controller
type: application
version: 0.14.0
appVersion: "0.14.0"
# Pod scheduling gates are stable from this version.
kubeVersion: ">=1.30.0-0"
keywords: [scheduler, quota, gpu, raft]
