"""Kubernetes support for a site: stores its identity in a Secret that survives the pod, and checks RBAC permissions."""
