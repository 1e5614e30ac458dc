"""``fl site run``, ``status`` and ``selftest``."""

from __future__ import annotations

import signal
import time
from typing import Annotated

import typer

from edge.commands.conformance_command import report_checks
from edge.commands.options import HomeOption, PolicyOption, home_of
from fl.commands.options import AsJson
from fl.commands.output import print_rows
from fl.errors import ConfigError
from fl.system.machine import portable


def run(
    home: HomeOption = None,
    token: Annotated[
        str | None,
        typer.Option(metavar="TOKEN|@FILE|-", help="Join with this token first, if the site has not joined yet."),
    ] = None,
    policy: PolicyOption = None,
) -> None:
    """Run a site's link, SuperNode and runner.

    Runs until interrupted, with a model server if the policy opts in to serving.
    Reads its configuration from HOME/site.toml and the owner's policy from HOME/policy.toml.
    Logs go to stdout; FEDFLEET_LOG_FORMAT=json selects JSON. Needs Linux.
    """
    portable.require_linux("fl site run")
    from edge import site
    from edge.commands.join_command import read_token

    if policy is not None and token is None:
        raise ConfigError("--policy applies only to enrolment, and there is no --token", hint="edit HOME/policy.toml")
    # Treat SIGTERM like Ctrl-C, so that the SuperNode deactivates its node before it exits.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    site.main(home_of(home), None if token is None else read_token(token), policy)


def status(
    home: HomeOption = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print everything as JSON.")] = False,
) -> int:
    """Show the site's connection, certificate, budgets and GPUs.

    Also shows what the site is waiting for, pending studies, served models, the recommended requests of task
    pods, and warnings about its policy and ledgers. Exits with status 0 if connected, and 4 otherwise or if its disk
    is full, for use in probes.
    """
    from edge.link.show import rows, status_now
    from edge.link.site_status import SiteStatus
    from edge.serving import owner
    from edge.serving.summary import serving_summary
    from fl.config.records import as_record
    from fl.system.files import disk

    document = status_now(home_of(home))  # the JSON output has exactly the keys that the link wrote
    report = as_record(SiteStatus, document)
    serving = serving_summary(home_of(home), is_running=report.is_running)
    facts = document | {"serving": serving.as_dict() if serving else None}
    cells = [] if as_json else rows(report, time.time()) + owner.summary_rows(serving)
    print_rows(facts, ("", ""), cells, as_json=as_json)
    return 0 if report.state == "connected" and not disk.is_full(home_of(home).path) else 4


def selftest(
    as_json: AsJson = False,
    require_gpu: Annotated[bool, typer.Option("--require-gpu", help="Fail if there is no usable GPU.")] = False,
    analyses_only: Annotated[
        bool, typer.Option("--analyses-only", help="Check only what analyses such as glm need, which is not torch.")
    ] = False,
) -> int:
    """Check that this machine can train, on its GPU if it has one.

    Checks the driver, the device, a training step against the CPU's result, and the throughput. Needs torch, but no
    enrolled site. Exits with status 1 if a check fails.
    """
    from edge.status import selftest as checks

    results = checks.run(require_gpu=require_gpu, analyses_only=analyses_only)
    return report_checks(results, as_json=as_json)


def check_upgrade(home: HomeOption = None, as_json: AsJson = False) -> int:
    """List what this release will change for this site's work and data.

    Run it from the new release before that starts. It changes nothing, so the site may keep running.
    Exits with status 2 if something would stop.
    """
    from edge.upgrade import preview
    from fl.commands.upgrade_findings import print_findings

    return print_findings(preview.findings(home_of(home)), as_json=as_json)
