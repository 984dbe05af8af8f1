overrides: [resource_limits.yaml, allocation_policies.yaml]

nodes:
  cpu-1: {cpu: 8, memory: 32Gi, disk: 500Gi}
  cpu-2: {cpu: 8, memory: 32Gi, disk: 500Gi}
  gpu-1: {cpu: 16, memory: 64Gi, disk: 500Gi, gpu: 2, gpu_model: A100}

providers:
  llm: {api_quota: 1000/min}
  postgres: {db_connections: 16}
