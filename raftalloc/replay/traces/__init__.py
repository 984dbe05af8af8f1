"""Read trace and node files and build workloads. Start with `formats`, then `workload`."""
