# yaml-language-server: $schema=../../config/schema.json
# The whole set-up of a compliance team. raftalloc only keeps accounts, so this hardware need not exist.

nodes:
  worker-1: {cpu: 16, memory: 64Gi, disk.ssd: 500Gi, disk.nvme: 200Gi, gpu: 1, gpu_model: L4}
  batch-1: {cpu: 8, memory: 32Gi, disk.hdd: 4000Gi, attributes: {pool: batch}}

providers:                            # None can replace another, so each offers its own subtype.
  openai: {api_quota.openai: 6000/min}
  anthropic: {api_quota.anthropic: 4000/min}
  external_apis: {api_quota.external_apis: 1000/min}
  postgresql: {db_connections.postgresql: 20, query_capacity.postgresql: 500}
  redis: {db_connections.redis: 200, cache.redis: 4096}
  elasticsearch: {db_connections.elasticsearch: 30, query_capacity.elasticsearch: 200}

pools:
  batch: {dedicated_to: [data_processor]}

limits:
  global: {max_cpu_per_agent: 16, max_memory_per_agent: 64Gi, max_concurrent_allocations: 100}
  teams:
    compliance:
      budgets: {cost: 500/month}      # compute and LLM tokens together
      workflow_budgets: {cost: 1}     # stops a looping workflow
  agent_types:
    policy_analyzer:
      parent: compliance
      cpu: 8
      memory: 16Gi
      api_quota.*: 5000/min           # all APIs together
      api_quota.openai: 6000/day      # A daily cap is a budget, so 10,000 is divided among them.
      api_quota.anthropic: 3000/day
      api_quota.external_apis: 1000/day
    gap_assessment: {parent: compliance, cpu: 4, memory: 8Gi, disk.*: 100Gi}
    risk_analyzer: {parent: compliance, cpu: 12, memory: 32Gi, gpu: 1}
    compliance_auditor: {parent: compliance, cpu: 8, memory: 16Gi}
    data_processor: {parent: compliance, cpu: 8, db_connections.*: 30}

rate_limits:
  openai: {requests: 6000/min, tokens: 2000000/min}
  anthropic: {requests: 4000/min, tokens: 1000000/min}
  external_apis: {requests: 1000/min}

prices:
  currency: USD
  rates: {cpu: 0.04, memory: 0.005, gpu: 0.8, disk.hdd: 0.02/month, disk.ssd: 0.08/month, disk.nvme: 0.16/month}
  token_rates:
    openai: {input_tokens: 2.5, output_tokens: 10}
    anthropic: {input_tokens: 3, output_tokens: 15}

reservations:
  nightly:
    agent_type: data_processor
    resources: {cpu: 6, memory: 16Gi, db_connections.postgresql: 10}
    pool: batch
    cron: 0 2 * * *
    duration: 2h

policies:
  scheduling: {preemption_enabled: true}
queue:
  min_run_ms: 0                       # The default protects an allocation for its first minute.

bindings:
  agents: {role: agent, quota: compliance, max_priority: critical}
