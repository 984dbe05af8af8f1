"""The parts from which `local_cluster` runs replicas on this machine."""
