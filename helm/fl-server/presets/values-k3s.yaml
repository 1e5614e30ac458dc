# K3s: its service load balancer opens the port on the node, and local-path provides the volume.
service:
  type: LoadBalancer
  port: 8443
storage:
  storageClassName: local-path
