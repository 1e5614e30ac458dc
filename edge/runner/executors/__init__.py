"""Runs one task in another process, behind ``interface``: a fork (``warm``) or a Kubernetes pod (``pods``)."""
