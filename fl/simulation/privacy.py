"""Public API for simulating and auditing private runs, as in ``fl privacy plan --try`` and ``fl privacy audit``."""

from simulations.privacy.audit import audit, try_out

__all__ = ["audit", "try_out"]
