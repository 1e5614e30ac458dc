# OpenShift 4.11 and later: the restricted-v2 SCC assigns user IDs, and the DNS pods listen on port 5353.
podSecurity:
  assignedIds: true
networkPolicy:
  dnsPorts: [53, 5353]
