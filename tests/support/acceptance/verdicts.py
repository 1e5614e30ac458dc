"""Judges the results of the conformance test and of runs, because an exit status of 0 also covers skipped work."""

from tests.support.acceptance.report import StepError


def check_conformance(site, checks, *, has_gpu, distro):
    """Return the warnings of a site's conformance test, or raise if it does not show that the site works."""
    required = {"task", "gpu" if has_gpu else "training", "dataset sepsis"}
    if distro != "existing":  # K3s and MicroK8s both include a controller
        required.add("network policy")
    if missing := required - {check["name"] for check in checks}:
        raise StepError(f"{site} did not check: {', '.join(sorted(missing))}")
    warnings = []
    for check in checks:
        if check["status"] == "ok":
            continue
        finding = f"{site}: {check['name']}: {check['status']}: {check['detail']}"
        if check["name"] in required or check["status"] == "failed":
            raise StepError(finding)
        warnings.append(finding)
    return warnings


def check_rounds(facts, num_sites):
    """Describe a run's report, or raise unless every site contributed to every secure round."""
    if not facts["config"].get("secagg"):
        raise StepError("the run did not use secure aggregation")
    survivors = [entry["survivors"] for entry in facts["rounds"]]
    if survivors != [num_sites] * facts["config"]["run"]["rounds"]:
        raise StepError(f"the rounds aggregated {survivors} updates, but each needs {num_sites}")
    return f"{len(survivors)} secure rounds with {num_sites} sites"


def check_device(facts, expected):
    """Raise unless the sites in a run's report trained on this device."""
    devices = {site["name"]: site["device"] for site in facts["sites"]}
    if set(devices.values()) != {expected}:
        raise StepError(f"the training device must be {expected}, but the sites reported {devices}")
