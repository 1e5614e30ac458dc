"""The intervals and timeouts of the pod executor."""

from __future__ import annotations

TICK_S = 0.2
POLL_STARTING_S, POLL_RUNNING_S = 1.0, 2.0
QUOTA_RETRY_S = 2.0
POLL_RESERVED_S = 5.0
RESERVED_FOR_S = 180.0
"""How long the pod of a postponed task waits for its run once it is scheduled. A suspended run resumes in seconds."""
HEARTBEAT_TIMEOUT_S = 60.0
"""A pod without a heartbeat for this long counts as lost, because its node or the network has failed."""
GRACE_S = 300.0
"""Allowance for start-up and shutdown in a pod's lifetime."""
RESIZE_WITHIN_S = 60.0
"""How long a replacement pod, or a pod with raised requests, may wait for room in the cluster."""
WARM_LIFE_S = 30 * 86400.0
"""How long a warm pod accepts tasks. Kubernetes cannot extend a pod's deadline, so this must cover a long run."""
LOADED_IDLE_S = 12 * 3600.0
"""How long a CPU pod waits for a run that still needs it, in case the site misses the run's end."""
GIVE_WAY_AFTER_S = 10.0
"""How long a new pod is pending before a further idle pod is deleted. A previous pod has terminated by then."""
CPU_POD_WITHIN_S = 40.0
"""How long a GPU site's CPU pod may be pending. A GPU pod can then still meet a secure stage's default deadline."""
CPU_POD_RETRY_S = 1800.0
"""How long GPU pods take all tasks of an app after they had to replace its CPU pod."""
