# OpenShift 4.11 and later: the restricted-v2 SCC assigns user IDs, and the DNS pods listen on port 5353.
podSecurity:
  assignedIds: true
networkPolicy:
  dnsPorts: [53, 5353]
storage:
  persistent: true
# Applies only when a site enrols for the first time, so an upgrade with this file keeps the site's policy.
policy:
  initial: strict
