"""The layout of a site's state directory (``--home``). Used by every site process.

::

    site.toml            SiteFile; written by fl site join, then edited by hand
    policy.toml          the owner's policy (fl.policy)
    .had-policy-v*       the policy versions that the site has had (fl.policy.loss)
    datasets.toml        the owner's named datasets (edge.owner.datasets)
    removed-datasets.toml    the populations of removed datasets (edge.owner.datasets.dataset_edits)
    public-seeds.json    the runs whose custom code keeps public seeds (edge.runner.state.run_secrets)
    approvals/           studies that wait for the owner, and the owner's decisions (edge.owner.approvals)
    notify/              which notifications the owner has been sent, and failed deliveries (edge.notify)
    console/users/       who may sign in to the owner's console (edge.console.users)
    console/*.pem        the console's own certificate and its CA (edge.console.certificate)
    secrets/             passwords and other private files that the owner has stored (edge.given_files)
    egress/              the log of everything that left the site (edge.owner.egress)
    studies/             what the centre stated about each Flower run (edge.spool.studies)
    keys/                transport.key, node.key, executor.secret, serving.token: generated here, mode 0600
    certificates/        chain.pem and authorities.pem from the centre; local.{pem,key} for the link's endpoint;
                         used-tokens, the ids of the join tokens that enrolled this site
    secagg/              identity.key, authority.pub, roster, ledger: secure aggregation state
    inbox/               unanswered messages, runs, apps and contexts; emptied at every start (edge.spool.inbox)
    outbox/              replies waiting to be uploaded
    files/               downloaded models, and updates waiting to be uploaded
    bases/               base models that runs have sent (edge.runner.state.sent_bases)
    runs/                output of Flower apps, one directory per run, named after its first Flower run id
    app-state/           context.state and the last replies of Flower apps (edge.runner.state.app_state_store)
    permits/             the admissions of replies that have not left (edge.owner.permits.store)
    restoring/           a backup that is being restored, or waits for the next start (edge.backup.restorer)
    before-restore/      the files that restores have replaced
    lock                 held by fl site run, and during an upgrade (edge.upgrade)
    paused               exists while the owner has paused the site, and then becomes last-pause
    revoked*             the centre has revoked the site (edge.spool.revocation)
    kept-replies/        the last slow replies to unfinished runs (edge.spool.stored_replies)
    site-state/          what the tasks of run files keep between rounds (edge.runner.state.site_state)
    work/                the runs' work directories (edge.status.work_directories)
    serving/             rollout state, counters and drift baselines of the served models (edge.serving)
    models/              the model directory, unless serving.models_dir names another
    serving-access.jsonl    the model server's access log
    status.json          written by the link, read by fl site status
    crashes.json         the latest crash of each process, for the link to report
    usage.json           today's traffic and GPU time
    data-mounts.json     in a container: the mounts that have had data, and their problem (owner.datasets.mount_record)
    devices.json         in a cluster: requested and available GPUs
    tasks-not-isolated   present while task pods find their NetworkPolicy unenforced (edge.status.isolation)
    refused-images.json  the task images that have failed the handshake (edge.status.refused_images)
    conformance*         the lock, socket, log and files of the conformance test (edge.status.conformance)
    *.sock               datagrams between the link, the runner and fl site run
    *.standby            present while that process is stopped (edge.spool.standby)
"""

from __future__ import annotations

import dataclasses
from pathlib import Path

from edge.shell import join_command
from edge.site_file import SiteFile, load_site
from fl.config import read_toml
from fl.errors import ConfigError
from fl.system.files import state_directory

TASKS_LOG, PRIVATE_LOG = "tasks.log", "runner.log"
DEFAULT_HOME = Path(".fedfleet/site")


@dataclasses.dataclass(frozen=True, slots=True)
class _Entry:
    """An attribute of ``Home`` that is a fixed path in the state directory."""

    relative: str

    def __get__(self, home: Home | None, owner: type | None = None) -> Path:
        return Path(self.relative) if home is None else home.path / self.relative


@dataclasses.dataclass(frozen=True, slots=True)
class Home:
    """Paths in a site's state directory."""

    path: Path

    site_file = _Entry("site.toml")
    """The site's configuration."""
    policy = _Entry("policy.toml")
    """The owner's policy."""
    policy_upgrade = _Entry("policy-upgrade.json")
    """Whether the site was upgraded to a policy with closed defaults."""
    public_seeds = _Entry("public-seeds.json")
    """The runs whose custom code keeps public seeds."""
    datasets = _Entry("datasets.toml")
    """The owner's named datasets."""
    removed_datasets = _Entry("removed-datasets.toml")
    """The names, paths and populations of the datasets that the owner has removed."""
    approvals = _Entry("approvals")
    """Directory of pending studies and the owner's decisions."""
    egress = _Entry("egress")
    """Directory of the egress log."""
    studies = _Entry("studies")
    """Directory of the centre's descriptions of recent runs."""
    keys = _Entry("keys")
    """Directory of private keys, readable by its owner only."""
    certificates = _Entry("certificates")
    """Directory of certificates."""
    chain = _Entry("certificates/chain.pem")
    """The site's certificate chain, as PEM."""
    authorities = _Entry("certificates/authorities.pem")
    """The currently trusted CA certificates, as PEM."""
    used_tokens = _Entry("certificates/used-tokens")
    """The ids of the join tokens that enrolled this site, one per line."""
    joining = _Entry("joining")
    """Directory with the keys of an enrolment in progress."""
    restoring = _Entry("restoring")
    """Directory with a backup that is being restored."""
    restore_plan = _Entry("restoring/plan.json")
    """Exists once that restore has begun to change the state directory."""
    local_ca = _Entry("certificates/local.ca")
    """The throwaway CA of the link's loopback endpoint, which the SuperNode trusts."""
    roster = _Entry("secagg/roster")
    """The latest signed roster received from the centre."""
    transport_key = _Entry("keys/transport.key")
    """The private key for mTLS."""
    node_key = _Entry("keys/node.key")
    """The SuperNode's signing key."""
    executor_secret = _Entry("keys/executor.secret")
    """The secret shared by the SuperNode and the runner, regenerated at every start."""
    conformance_token = _Entry("keys/conformance.token")
    """In a cluster: the bearer token with which ``helm test`` starts the conformance test."""
    secagg = _Entry("secagg")
    """Directory of secure aggregation state."""
    app_state = _Entry("app-state")
    stored_replies = _Entry("kept-replies")
    """Directory of the stored state and replies of Flower apps."""
    bases = _Entry("bases")
    site_state = _Entry("site-state")
    """Directory of the state that the tasks of run files keep between rounds."""
    inbox = _Entry("inbox")
    """Directory of the unanswered messages, with their runs, apps and contexts."""
    outbox = _Entry("outbox")
    """Directory of replies waiting to be uploaded."""
    permits = _Entry("permits")
    """Directory of the admissions of the replies in the outbox."""
    lock = _Entry("lock")
    """The lock of the running site."""
    files = _Entry("files")
    """Directory of downloaded models and of files attached to replies."""
    serving = _Entry("serving")
    """Directory of the rollout state, counters and drift baselines of the served models."""
    status = _Entry("status.json")
    """The link's status."""
    usage = _Entry("usage.json")
    """Today's traffic and GPU time."""
    devices = _Entry("devices.json")
    """The requested and available devices in the cluster."""
    pod_usage = _Entry("pod-usage.json")
    """The measured usage and recommended requests of task pods."""
    link_socket = _Entry("link.sock")
    """Socket on which the link receives notifications from the runner."""
    runner_socket = _Entry("runner.sock")
    """Socket on which the runner receives notifications from the link."""

    def models(self, site: SiteFile) -> Path:
        """Return the model directory."""
        return self.path / (site.serving.models_dir or "models")

    def serving_token(self, site: SiteFile) -> Path:
        """Return the file with the model server's bearer token."""
        return self.path / (site.serving.token_file or "keys/serving.token")

    def check_not_restoring(self) -> None:
        """Raise ``ConfigError`` while a restore is unfinished."""
        if self.restoring.exists():
            raise ConfigError(f"a restore of {self.path} is unfinished", hint="start or restart the site to finish it")

    def site(self) -> SiteFile:
        """Load ``site.toml``.

        Raises:
            ConfigError: If the site is not enrolled, or a setting is invalid.
        """
        if not self.site_file.exists():
            cause = "no site.toml" if self.path.exists() else "no such directory"
            raise ConfigError(
                f"{self.path} is not a site's state directory: {cause}",
                hint=join_command(),
                code="no_state_directory",
            )
        site = load_site(state_directory.expand(read_toml(self.site_file), self.path))
        for path in (site.data_dir, self.path):
            if "'" in str(path) or '"' in str(path):
                raise ConfigError(f"directory {path} has a quote in its name, which Flower rejects")
        return site
