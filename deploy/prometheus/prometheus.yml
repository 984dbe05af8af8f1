# Scrapes the cluster that `raftalloc up` starts. See docs/guides/monitor.md.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # Use one job per cluster, with a name that starts with "raftalloc".
  - job_name: raftalloc
    static_configs:
      # The `http` address of every replica.
      - targets: ["127.0.0.1:7201", "127.0.0.1:7202", "127.0.0.1:7203"]
