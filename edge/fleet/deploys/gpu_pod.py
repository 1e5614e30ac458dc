"""Runs the GPU test pod where there is no conformance test: under plain pyinfra, and without the right to exec."""

from __future__ import annotations

from edge.fleet import task_images
from edge.fleet.desired_state import DesiredState
from edge.fleet.facts.gpu import NvidiaGpus
from edge.fleet.operations import gpu_test
from edge.fleet.operations.command import read_fact


def run(desired: DesiredState, node: str) -> None:
    """Test the task image on an NVIDIA GPU of ``node``, or of any node if that is empty."""
    config = desired.site
    if not config.gpu.count or config.gpu.vendor != "nvidia" or not config.gpu.test:
        return
    values = desired.parsed_values
    if task_images.is_warm(values) or values["gpu"].get("mode", "devicePlugin") != "devicePlugin":
        return  # the site's own pod holds the GPU, or the GPU is not a device plugin resource
    gpu_test.passed(
        name="cluster: test the task image on the GPU",
        kubectl=desired.kubectl,
        namespace=((values.get("tasks") or {}).get("namespace") or {}).get("name", "fl-tasks"),
        manifest=gpu_test.pod(task_images.reference(values, desired.version), values, values.get("nodeName", node)),
        driver=next((device.driver for device in read_fact(NvidiaGpus).devices), ""),
        timeout_s=int(config.release_s),
    )
