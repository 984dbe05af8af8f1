# Copy this file to Grafana's provisioning/dashboards/, and dashboards/ to the path below.
apiVersion: 1
providers:
  - name: raftalloc
    folder: raftalloc
    type: file
    options:
      path: /var/lib/grafana/dashboards/raftalloc
