"""Strict sites with a console and notifications, on this machine or from the chart, and their owners' inboxes."""

import contextlib
import json
import os
import re
import shutil
import subprocess
import tomllib

import tomli_w

from fl.system.network import ports
from fl.system.processes import supervision
from tests.support import post
from tests.support.cluster.kube import INNER, OUTER, ROOT, STATE
from tests.support.cluster.sites import helm

CONSOLE_NODE_PORT = 30861


def fl(*words, stdin=None):
    """Return the output of a command on this machine."""
    argv = [supervision.program("fl"), *map(str, words)]
    done = subprocess.run(argv, input=stdin, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, f"{words}\n{done.stdout}{done.stderr}"
    return done.stdout


class OwnedSite(contextlib.ExitStack):
    """A site whose owner has a mail server and a webhook, both with TLS and a secret."""

    def __init__(self, table, owner, directory):
        super().__init__()
        self.id = table.stem
        self.table = table
        self.owner = owner
        self.directory = directory / self.id
        self.directory.mkdir()
        self.certificate = post.Certificate(self.directory, OUTER, INNER)
        self.webhook = self.enter_context(post.Webhook(certificate=self.certificate, host=OUTER))
        server, self.mails = self.enter_context(post.mail_server(self.certificate, host=OUTER))
        self.email = {"to": [f"dpo@{self.id}.test"], "sender": "fl@site.test", "server": server, "user": "fedfleet"}

    def issue_token(self):
        self.token = self.fl("console", "user", "add", self.owner).strip()

    def has_messages(self):
        return self.mails and self.webhook.heard

    def mailed_link(self):
        _, mail = self.mails[0]
        return re.search(r"https?://\S+", mail.get_body(("plain",)).get_content())[0]

    def log(self):
        return [json.loads(line) for line in self.fl("log", "--format", "jsonl").splitlines()]


class HostSite(OwnedSite):
    """A site on this machine, with its console on loopback."""

    def fl(self, *words, stdin=None):
        return fl("site", *words, "--home", self.directory / "home", stdin=stdin)

    def start(self, centre):
        home = self.directory / "home"
        token = centre.invite(self.id)
        self.fl("join", "-", "--policy", "strict", "--no-wait", stdin=token)
        centre.approve(self.id)
        self.fl("join", "-", "--policy", "strict", stdin=token)
        self.fl("dataset", "add", "default", self.table)

        address = f"127.0.0.1:{ports.free_port()}"
        self.url = f"http://{address}"
        trust = {"ca_file": str(self.certificate.ca_file)}
        password_file = post.secret_file(self.directory, post.PASSWORD)
        secret_file = post.secret_file(self.directory, post.SECRET)
        settings = tomllib.loads((home / "site.toml").read_text())
        settings["console"] = {"enabled": True, "address": address}
        settings["notify"] = {
            "email": {**self.email, **trust, "password_file": str(password_file)},
            "webhook": {"url": self.webhook.url, **trust, "secret_file": str(secret_file)},
        }
        (home / "site.toml").write_text(tomli_w.dumps(settings))

        group = supervision.Group()
        self.callback(self._print_logs)
        self.callback(group.close)
        argv = [supervision.program("fl"), "site", "run", "--home", str(home)]
        group.start("site", argv, env=os.environ, log=self.directory / "site.log")

    def _print_logs(self):
        for log in self.directory.rglob("*.log"):
            print(f"--- {log}\n{supervision.last_lines(log, 15)}")


class ChartSite(OwnedSite):
    """A site with task pods and the chart's default memory, whose console is on a node port."""

    url = f"https://{INNER}:{CONSOLE_NODE_PORT}"

    @property
    def namespace(self):
        return f"fl-system-{self.id}"

    def fl(self, *words):
        pod = self.fleet.pod(self.id)["metadata"]["name"]
        return self.fleet.kube.run(self.namespace, pod, "fl", "site", *words, container="site")

    def install(self, fleet):
        self.fleet = fleet
        tables = STATE / "volumes" / f"{self.id}-tables"
        tables.mkdir(parents=True, exist_ok=True)
        shutil.copy(self.table, tables)
        fleet.centre.create_volume(self.id, storage_class=self.id)
        self.callback(fleet.kube.delete, "PersistentVolume", self.id)
        self.callback(fleet.close)
        self.callback(lambda: print(fleet.describe()))  # pytest shows it after a failure
        fleet.invite(self.id)
        self._create_secrets()
        destination = {"caKey": "ca.crt", "cidrs": [f"{OUTER}/32"]}
        fleet.install(
            self.id,
            resources={},
            policy={"initial": "strict"},
            storage={"persistent": True, "storageClassName": self.id},
            data=[{"name": "tables", "hostPath": str(tables)}],
            datasets=[{"name": "default", "volume": "tables"}],
            console={
                "enabled": True,
                "url": self.url,
                "clients": [{"ipBlock": {"cidr": "10.0.0.0/8"}}],  # this machine, and also every pod
                "tls": {"existingSecret": "console-tls"},
                "service": {"type": "NodePort", "nodePort": CONSOLE_NODE_PORT},
            },
            notify={"email": {**self.email, **destination}, "webhook": {"url": self.webhook.url, **destination}},
        )

    def upgrade(self, **values):
        file = self.directory / "changes.json"
        file.write_text(json.dumps(values))
        helm("upgrade", "site", ROOT / "helm/fl-site", "-n", self.namespace, "--reuse-values", "-f", file)
        self.fleet.wait_ready(self.id)

    def _create_secrets(self):
        key, certificate = re.split("(?=-----BEGIN CERTIFICATE)", (self.directory / "server.pem").read_text())
        secrets = {
            "console-tls": {"tls.crt": certificate, "tls.key": key},
            "fl-site-notify": {
                "smtp-password": post.PASSWORD,
                "webhook-secret": post.SECRET,
                "ca.crt": self.certificate.ca_file.read_text(),
            },
        }
        for name, files in secrets.items():
            secret = {"metadata": {"name": name}, "stringData": files}
            self.fleet.kube.core.create_namespaced_secret(self.namespace, secret)
