"""The pyinfra deploys for a site: ``site`` (install and upgrade), ``removal`` and ``collection`` (logs).

Each reads the desired state from ``host.data.fedfleet`` in the generated inventory (``edge.fleet.desired_state``).
"""
