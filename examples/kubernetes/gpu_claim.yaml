# A queued Job or gated pod is charged two GPUs for each claim from this template.
apiVersion: resource.k8s.io/v1
kind: ResourceClaimTemplate
metadata: {name: pair}
spec:
  spec:
    devices:
      requests:
        - name: cards
          exactly: {deviceClassName: gpu.nvidia.com, count: 2}
