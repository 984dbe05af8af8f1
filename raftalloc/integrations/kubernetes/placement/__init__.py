"""Cooperation with kube-scheduler, which makes the final choice of a pod's node."""
