"""Point to the audit archive when a listing reaches beyond the retention."""

from raftalloc.cli import output


def suggest_audit_log(kept_from_ms: int) -> None:
    """Print the command that lists the records before a time."""
    command = f"raftalloc audit log --until {output.csv_time(kept_from_ms)}"
    output.print_line("if the cluster has an archive, this lists the earlier records:", error=True)
    output.print_line(f"  `{command}`", error=True)
