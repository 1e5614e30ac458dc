"""Intel GPUs, as offered by intel-device-plugins-for-kubernetes with the i915 driver. The fleet installs neither.

With the driver xe the resource is ``gpu.intel.com/xe``. Device files are ``root:render`` with mode 0660, as AMD's are.
"""

from __future__ import annotations

from typing import Final

from edge.fleet.gpu.vendor import Vendor

MAKER: Final = Vendor(resource="gpu.intel.com/i915", has_group=True)
