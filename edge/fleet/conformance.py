"""The command with which the health gate runs a site's conformance test, and the meaning of its output. Does no I/O."""

from __future__ import annotations

import dataclasses
import json
import shlex
from collections.abc import Mapping, Sequence
from typing import Any, Literal

from edge.fleet.desired_state import DesiredState

SITE_HOME = "/var/lib/fedfleet/site"
MIN_TIMEOUT_S = 600
GRACE_S = 90
"""Time beyond the test's own limit, for it to start and to delete its pods."""

_LABELS = {"failed": "failed", "warning": "warning", "skipped": "not checked"}


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """The result of one attempt to run the test."""

    outcome: Literal["passed", "failed", "unavailable", "interrupted"]
    """``unavailable``: this site cannot run the test. ``interrupted``: there is no result, so the gate tries again."""
    summary: str
    """One line. For a failure, its cause and fix."""
    remarks: Sequence[str] = ()
    """A line for each other check that did not simply pass."""


def timeout_s(desired: DesiredState) -> int:
    """Return the test's time limit. A site whose pods start slowly has a larger ``release_s``."""
    return max(MIN_TIMEOUT_S, int(desired.site.release_s))


def command(desired: DesiredState, *, checks_gpu: bool) -> str:
    """Return the shell text that runs the test in the site's pod."""
    namespace = f"-n {shlex.quote(desired.site.namespace)}"
    selector = f"app.kubernetes.io/instance={desired.site.release_name},app.kubernetes.io/component=site"
    find = f"deployment=$({desired.kubectl} get deployment {namespace} -l {shlex.quote(selector)} -o name)"
    test = f"fl site conformance --json --home {SITE_HOME} --timeout {timeout_s(desired)}"
    if not checks_gpu:
        test += " --no-gpu"
    # Not desired.kubectl, whose request timeout is shorter than the test.
    kubectl = f"timeout -k 10 {timeout_s(desired) + GRACE_S} {desired.distro.kubectl}"
    return f'{find} && {kubectl} exec {namespace} "$deployment" -c site -- {test}'


def read_verdict(stdout: Sequence[str], stderr: Sequence[str]) -> Verdict:
    """Interpret the command's output. With ``--json``, ``fl`` also prints its own errors on standard output."""
    try:
        document = json.loads("\n".join(stdout))
    except ValueError:
        document = None
    if isinstance(document, dict) and document.get("checks"):
        return _from_checks(document["checks"])
    if isinstance(document, dict) and "error" in document:
        cause = _with_fix(document["error"], document.get("hint"))
    else:
        cause = " ".join([*stdout, *stderr][-2:])[:400] or "it printed nothing"
    if document is None and "forbidden" in cause.lower():
        return Verdict(outcome="unavailable", summary=f"conformance test not run: {cause}; fix: allow pods/exec")
    return Verdict(outcome="interrupted", summary=f"the conformance test did not finish: {cause}")


def _from_checks(checks: Sequence[Mapping[str, Any]]) -> Verdict:
    failure = next((check for check in checks if check["status"] == "failed"), None)
    remarks = [_describe(check) for check in checks if check["status"] != "ok" and check is not failure]
    if failure:
        return Verdict(outcome="failed", summary=f"conformance test: {_describe(failure)}", remarks=remarks)
    passed = ", ".join(check["name"] for check in checks if check["status"] == "ok")
    return Verdict(outcome="passed", summary=f"conformance checks passed: {passed or 'none'}", remarks=remarks)


def _describe(check: Mapping[str, Any]) -> str:
    label = _LABELS.get(check["status"], check["status"])
    return _with_fix(f"{check['name']}: {label}: {check['detail']}", check.get("fix"))


def _with_fix(cause: str, fix: str | None) -> str:
    return f"{cause}; fix: {fix}" if fix else cause
