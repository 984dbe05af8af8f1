# Scrapes the cluster that `raftalloc up` starts. See docs/guides/monitor.md.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

alerting:
  alertmanagers:
    - static_configs:
        - targets: ["127.0.0.1:9093"]

scrape_configs:
  # Use one job per cluster.
  - job_name: raftalloc
    # The token that `up` writes, relative to this file. Remove these lines for any other cluster.
    authorization:
      credentials_file: ../../local/metrics/token
    static_configs:
      # The `http` address of every replica. Add the `--http` address of each proxy.
      - targets: ["127.0.0.1:7201", "127.0.0.1:7202", "127.0.0.1:7203"]
