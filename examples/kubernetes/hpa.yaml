# Runs one worker for every ten requests that wait in the quota `agents`.
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: workers}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: workers}
  minReplicas: 2
  maxReplicas: 20
  metrics:
    - type: External
      external:
        metric:
          name: raftalloc_queue_depth
          selector: {matchLabels: {quota: agents, exclude: pods}}
        target: {type: AverageValue, averageValue: "10"}
