"""``fl site enrol`` and ``fl site check-cluster``, which the site's Helm chart runs before the site starts."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal

import typer

from edge.commands.options import HomeOption, home_of
from fl import console
from fl.config.toml import read_text
from fl.errors import RefusedError


def enrol(
    secret: Annotated[str, typer.Option(help="Secret in this namespace that stores the site's identity.")],
    home: HomeOption = None,
    token: Annotated[
        str | None, typer.Option(metavar="TOKEN|@FILE|-", help="Join token; ignored if it was used before.")
    ] = None,
    settings: Annotated[Path | None, typer.Option(help="TOML file with settings that override site.toml.")] = None,
    initial_policy: Annotated[
        Literal["strict", "open"], typer.Option(help="Policy for a site that enrols for the first time.")
    ] = "strict",
    datasets: Annotated[Path | None, typer.Option(help="File to use as the site's datasets.toml.")] = None,
    initial_serving: Annotated[
        Path | None, typer.Option(help="TOML file with the serving table of the initial policy.")
    ] = None,
    initial_analysis: Annotated[
        list[str] | None,
        typer.Option(metavar="KIND", help="Kind of analysis that the initial policy allows; repeatable."),
    ] = None,
) -> None:
    """Restore the site's identity from a Secret, or enrol.

    Run this inside a Kubernetes cluster. The Secret must exist. If it is empty, the site enrols with the join token
    and saves its identity there. After that, the token file is no longer needed and can be deleted. With a new token,
    an enrolled site gets a new certificate and keeps its privacy ledger and its policy.
    """
    from edge.cluster import owner_files
    from edge.cluster.identity import enrol as enrol_with
    from edge.cluster.secret import ClusterSecret
    from edge.commands.join_command import read_token
    from edge.owner import datasets as declared
    from edge.reports import policy_report
    from fl.policy.loader import Policy
    from fl.policy.signatures import pinned_key
    from fl.policy.templates import PRESETS

    is_missing = token is not None and token.startswith("@") and not Path(token[1:]).exists()
    text = "" if token is None or is_missing else read_token(token)
    state = home_of(home)
    if datasets is not None:
        declared.parse(read_text(datasets), datasets)  # so that an invalid file fails the release, and not each run
    policy = PRESETS[initial_policy]
    if initial_serving is not None:
        policy = owner_files.with_serving(policy, initial_serving)
    if initial_analysis:
        policy = owner_files.with_analyses(policy, initial_analysis)
    unsigned = None if pinned_key(state.policy) else policy
    enrol_with(state, ClusterSecret(secret), text, settings, say=console.say, initial_policy=unsigned)
    if datasets is not None:
        owner_files.link(state.datasets, datasets.absolute())
    if initial_serving is not None and not owner_files.has_serving_of(state, policy):
        console.say("policy.serving is ignored, because this site already has a policy: its owner must edit [serving]")
    if unsigned and state.policy.resolve().name == owner_files.INITIAL_POLICY:
        rows = policy_report.protection_rows(Policy.from_file(state.policy), policy_report.offered_data(state))
        for name, value in rows:  # as lines, because this output goes to the cluster's logs
            console.say(f"{name}: {value}")


def check_cluster(
    pods: Annotated[Path, typer.Argument(help="The site's pods.toml.")],
) -> None:
    """Check the runner's Kubernetes RBAC permissions.

    Run this inside the cluster. The service account must be able to create task pods in their namespace and nothing
    elsewhere. Exits with status 2 if a permission is missing, if the cluster does not enforce RBAC, or if the task
    pods' patch is invalid.
    """
    from edge.runner.executors.pods.cluster import Cluster
    from edge.runner.executors.pods.config import PodConfig
    from edge.runner.executors.pods.executor import check_permissions
    from edge.runner.executors.pods.launcher import sample_pod

    config = PodConfig.from_file(pods)
    pod = sample_pod(config)
    cluster = Cluster(config.namespace)
    check_permissions(cluster, config)
    if config.patch:
        try:
            cluster.validate_pod(pod)
        except RefusedError as err:
            hint = err.hint or "correct the chart's tasks.podPatch, or patch in pods.toml"
            raise RefusedError(f"a task pod with the patch cannot be created: {err.message}", hint=hint) from err
    console.say(f"the runner may create task pods in namespace {config.namespace}")
