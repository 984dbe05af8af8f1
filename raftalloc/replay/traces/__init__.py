"""Read task and node CSV files and build workloads. Start with `tasks`, then `workload`."""
