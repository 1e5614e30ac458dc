"""Idempotent pyinfra operations: each yields commands with timeouts, or none if the host is in the desired state."""
