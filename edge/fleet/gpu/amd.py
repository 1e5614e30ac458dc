"""AMD GPUs, as offered by ROCm's k8s-device-plugin 1.31. The fleet installs neither driver nor plugin.

Device files, ``/dev/kfd`` and ``/dev/dri/renderD*``, are ``root:render`` with mode 0660
(ROCm/k8s-device-plugin#39).
"""

from __future__ import annotations

from typing import Final

from edge.fleet.gpu.vendor import Vendor

MAKER: Final = Vendor(resource="amd.com/gpu", has_group=True)
