"""Idempotent pyinfra operations: each yields commands with timeouts, or none if the host is in the desired state.

Every change of a host belongs here. ``command`` builds the commands, and ``edge.fleet.deploys.site`` shows their order.
"""
