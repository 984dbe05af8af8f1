# yaml-language-server: $schema=../../config/schema.json
# The whole set-up of a compliance team. raftalloc only keeps accounts, so this hardware need not exist.

nodes:
  worker-1: {cpu: 16, memory: 64Gi, disk: 500Gi, gpu: 1, gpu_model: L4}
  batch-1: {cpu: 8, memory: 32Gi, attributes: {pool: batch}}

providers:
  openai: {api_quota: 600/min}
  postgres: {db_connections: 50}

pools:
  batch: {dedicated_to: [data_processor]}

limits:
  teams:
    compliance:
      budgets: {cost: 500/month}      # compute and LLM tokens together
      workflow_budgets: {cost: 1}     # stops a looping workflow
  agent_types:
    policy_analyzer: {parent: compliance, cpu: 8, memory: 16Gi, api_quota: 10000/day}
    gap_assessment: {parent: compliance, cpu: 4, memory: 8Gi, disk: 100Gi}
    risk_analyzer: {parent: compliance, cpu: 12, memory: 32Gi, gpu: 1}
    compliance_auditor: {parent: compliance, cpu: 8, memory: 16Gi}
    data_processor: {parent: compliance, cpu: 8, db_connections: 20}

rate_limits:
  openai: {requests: 600/min, tokens: 2000000/min}

prices:
  currency: USD
  rates: {cpu: 0.04, memory: 0.005, disk: 0.08/month, gpu: 0.8}
  token_rates:
    openai: {input_tokens: 2.5, output_tokens: 10}

reservations:
  nightly:
    agent_type: data_processor
    resources: {cpu: 6, memory: 16Gi}
    pool: batch
    cron: 0 2 * * *
    duration: 2h

policies:
  scheduling: {preemption_enabled: true}
queue:
  min_run_ms: 0                       # The default protects an allocation for its first minute.

bindings:
  agents: {role: agent, quota: compliance, max_priority: critical}
