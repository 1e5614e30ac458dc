# Values for the fl-site chart: task pods run on spot nodes, and the site's own pod does not.
# The label and the taint are those of a spot node pool on Azure; replace them with your cluster's.
tasks:
  nodeSelector:
    kubernetes.azure.com/scalesetpriority: spot
  tolerations:
    - {key: kubernetes.azure.com/scalesetpriority, operator: Equal, value: spot, effect: NoSchedule}
  # Below every pod without a PriorityClass, so that other workloads preempt training and never the reverse.
  priority: {create: true, value: -10, preemptionPolicy: Never}
  # Each preemption costs one retry.
  retries: 5
  # Long enough for the autoscaler to add a node and pull the image.
  startSeconds: 900
  # If other workloads still fill the nodes after that time, the run waits instead of failing.
  waitForRoom: true
  # Smaller requests fit more pods on a node.
  autoSize: true

# A task may run on any spot node, so the data is on shared storage and not in a host directory.
data:
  - {name: records, nfs: {server: nas.example.org, path: /export/records}}
