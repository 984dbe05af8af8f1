"""The interfaces to the operating system, their implementations, and process-wide tuning."""
