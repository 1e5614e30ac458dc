"""GPU vendors, one module each: Kubernetes resource names, and the setup needed to offer GPUs to pods."""

from __future__ import annotations

from typing import Final

from edge.fleet.gpu import amd, intel, nvidia
from edge.fleet.gpu.vendor import Vendor

VENDORS: Final = {"nvidia": nvidia.MAKER, "amd": amd.MAKER, "intel": intel.MAKER}
"""Vendors by the value of ``gpu.vendor`` in the fleet file."""

__all__ = ["VENDORS", "Vendor", "amd", "intel", "nvidia"]
