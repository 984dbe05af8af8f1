"""The wire. `v1` is generated from protos/ by scripts/protos, committed, and never edited by hand."""
