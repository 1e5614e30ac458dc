"""The SSH connection to the host under test, with the settings that a rollout would use."""

import dataclasses
import re
import secrets
import shlex
import subprocess
from pathlib import Path

from edge.fleet import inventory, ssh_settings
from edge.fleet.config.site_config import Site
from edge.fleet.init import host_list, openssh
from tests.support.acceptance.report import StepError

FACTS = """
set +e
grep PRETTY_NAME /etc/os-release; uname -srm; systemd-detect-virt
echo "$(nproc) CPUs"; grep -E 'MemTotal|SwapTotal' /proc/meminfo; df -hT /var/lib; stat -fc %T /sys/fs/cgroup
ip route; ufw status; dpkg-query -W snapd apparmor iptables openssh-server python3 sudo
lspci -d 10de:; nvidia-smi --query-gpu=name,driver_version,memory.total --format=csv
true
"""
DIAGNOSTICS = (
    "{kubectl} get pods,pvc,networkpolicy -A -o wide",
    "{kubectl} get events -A --sort-by=.lastTimestamp | tail -n 200",
    "{kubectl} describe nodes",
    "{kubectl} get pods -A --no-headers | grep -E '^(fl-|kube-system |nvidia-)' | while read namespace pod rest; do "
    "{kubectl} logs -n $namespace $pod --all-containers --prefix --ignore-errors --tail=60 || true; done",
    "for unit in {units} snapd; do journalctl -u $unit -n 100 --no-pager; done",
    "df -h /var/lib; grep MemAvailable /proc/meminfo; journalctl -k -n 60 --no-pager",
)
"""None of these reads a Secret, a pod's environment or a kubeconfig."""


class Host:
    """A host whose key the user has accepted before, or has given the fingerprint of."""

    def __init__(self, options, directory, shell):
        key_file = str(options.ssh_key.expanduser().absolute()) if options.ssh_key else ""
        contact = openssh.contact(dataclasses.replace(host_list.parse(options.host), key_file=key_file))
        _check_key(contact, options.fingerprint)
        contact = openssh.log_in(contact)
        known_hosts = directory / "test-known-hosts"
        known_hosts.write_text(f"{contact.host_key.line}\n")
        site = Site(id="tested", host=contact.host, ssh=dataclasses.replace(contact.ssh, known_hosts=known_hosts))
        config = directory / "test-ssh-config"
        config.write_text(f"{ssh_settings.block(site)}\n\n{inventory.COMMON}")
        self._ssh = ["ssh", "-T", "-F", str(config), "-o", "LogLevel=ERROR"]
        self._sudo = [] if contact.ssh.user == "root" else ["sudo", "-nH"]
        self._shell = shell
        self.init_options = ["--fingerprint", contact.host_key.fingerprint]
        if key_file:
            self.init_options += ["--ssh-key", key_file]

    def run(self, script, **options):
        """Run a script as root, and return its output."""
        argv = [*self._ssh, "tested", shlex.join([*self._sudo, "sh", "-ec", script])]
        return self._shell.finish(self._shell.start(script, place="On the host, as root", argv=argv), **options)

    def forward(self, local_address):
        """Return an address of the host that leads to one of this machine, which can therefore be behind NAT."""
        path = f"/tmp/fedfleet-test-{secrets.token_hex(8)}.sock"
        relay = shlex.join(["python3", "-c", Path(__file__).with_name("relay.py").read_text(), path])
        forwarding = f"{path}:{local_address}"
        argv = [*self._ssh, "-o", "ExitOnForwardFailure=yes", "-R", forwarding, "tested", relay]
        tunnel = self._shell.start(f"ssh -R {forwarding} HOST python3 relay.py", argv=argv, stdin=subprocess.PIPE)
        match = self._shell.follow(tunnel, lambda: re.search(r"listening at ([\d.:]+)\n", tunnel.output))
        self._shell.services.append(tunnel)
        return match[1]


def _check_key(contact, expected):
    key = contact.host_key
    if expected == key.fingerprint or (not expected and key.key in contact.known_keys):
        return
    problem = "differs from FINGERPRINT" if expected else "is not in your known_hosts"
    raise StepError(
        f"the host's key {key.fingerprint} {problem}; run ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub "
        "at its console, and pass the result as FINGERPRINT=SHA256:…"
    )
