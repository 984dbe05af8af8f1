# Sends each team the alerts about its quotas, and operators all others. See docs/guides/monitor.md.
# Replace the webhooks with your own receivers, such as `slack_configs` or `email_configs`.
route:
  receiver: operators
  group_by: [alertname, job, quota, upstream]
  group_wait: 10s
  routes:
    # Add one route per team, with the names of its quota and of those below it.
    - matchers: ['quota=~"research|research-.*"']
      receiver: research
      # A budget's warning lasts until it renews.
      repeat_interval: 24h

inhibit_rules:
  - source_matchers: [alertname="RaftallocBudgetRefusing"]
    target_matchers: [alertname="RaftallocBudgetExhaustionPredicted"]
    equal: [job, quota, kind, period]
  - source_matchers: [alertname="RaftallocProviderKeyRejected"]
    target_matchers: [alertname="RaftallocProxyErrors"]
    equal: [job, upstream]
  - source_matchers: [alertname="RaftallocProxyErrors"]
    target_matchers: [alertname="RaftallocUpstreamRefusing"]
    equal: [job, upstream]

receivers:
  - name: operators
    webhook_configs: [{url: "http://127.0.0.1:5001/operators"}]
  - name: research
    webhook_configs: [{url: "http://127.0.0.1:5001/research"}]
