# The sections of a set-up file, for `raftalloc apply --all -f`. See docs/guides/configure.md.
nodes:
  gpu-1: {cpu: 64, memory: 512Gi, disk.nvme: 2Ti, gpu: 4, gpu_model: A100, attributes: {zone: eu}, taints: {team: ml}}
providers:
  openai: {api_quota: 500/min}
limits:
  teams:
    risk: {cpu: 32, budgets: {cost: 500/month}, workflow_budgets: {cost: 5}}
  agent_types:
    audit: {parent: risk, cpu: 8, api_quota: 10000/day}
pools:
  secure: {dedicated_to: [risk], policy: spread}
  burst: {template: {cpu: 8, memory: 32Gi}, max_nodes: 10, cooldown: 5m}
rate_limits:
  openai:
    requests: [500/min, 1M/day]
    quotas: {audit: {tokens: 100k/min}}       # likewise `agents`
    each_agent: {requests: 60/min}            # also inside a quota's table
reservations:
  nightly: {agent_type: audit, resources: {cpu: 8}, pool: burst, cron: 0 2 * * *, duration: 2h}
prices:
  currency: USD
  timezone: Europe/Berlin
  rates: {cpu: 0.04, "gpu:a100": 3.5, disk: 0.08/month}
  token_rates: {openai: {input_tokens: 2.5, small-model: {input_tokens: 0.1}}}
  changes:
    2027-02-01: {rates: {cpu: 0.05}}
roles:
  custom: {drainer: [view, manage-nodes]}
bindings:
  ci: drainer
  worker: [{role: agent, quota: risk, max_priority: critical}]
default_role: none
principal_limits: {worker: {pending: 1000}}
