"""Hosts that are folders: the fleet's commands run for real in a shell, K3s, MicroK8s and Helm are doubles.

``python tests/support/fleet/sandbox.py SOCKET`` is the fleet's worker over such hosts. A command's paths are led into
the host's folder, and its programs are looked for where Debian's sudo does: ``/snap/bin`` is not among the places.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).parent
SYSTEM = ("systemctl", "snap", "sysctl", "journalctl")
SECURE_PATH = ("usr/local/sbin", "usr/local/bin", "usr/sbin", "usr/bin", "sbin", "bin")
"""Of /etc/sudoers in Debian 12."""

TOOLS = """awk base64 basename cat chmod cp cut date dd df dirname du env flock getent grep head hostname install ln ls
mkdir mktemp mv od openssl printf rm sed seq sh sha256sum sleep sort stat sync tail tar tee test timeout touch tr true
uname find readlink rmdir"""
"""What a command finds of this machine; anything else would change it."""

DPKG = """#!/bin/sh
export PATH=/usr/sbin:/usr/bin:/sbin:/bin
exec dpkg --root="$DOUBLES_ROOT" --force-not-root --force-script-chrootless --force-bad-path "$@"
"""
"""The real one, with a list of packages of the host's own."""

PLACES = "var/lib|var/snap|etc/rancher|etc/systemd|etc/sysctl.d|etc/fedfleet|usr/local/bin|snap/bin|run/lock"
PLACES += "|var/backups|etc/nvidia-container-runtime|etc/microk8s|root/snap|sys/fs/cgroup"
PATH = re.compile(rf"(?<![\w./-])/(?=(?:{PLACES})\b)")
"""Paths that belong to the host."""

PARSERS = ".parsers"
"""The directory beside the hosts that has links to the real ctr, kubectl and Helm."""


class Sandbox:
    """A host.

    Args:
        root: Its folder.
        nature: What it is like, see ``doubles.py``.
        programs: Programs that it has beforehand, by the line that says their version.
    """

    def __init__(self, root, *, programs=(), **nature):
        self.root = Path(root)
        if not self.root.exists():
            for place in (*SECURE_PATH, "etc/sysctl.d", "run/lock", "var/lib/doubles"):
                (self.root / place).mkdir(parents=True, exist_ok=True)
            for name in SYSTEM + (("nvidia-smi",) if nature.get("gpus") else ()):
                self.add(f"usr/bin/{name}")
            for name in TOOLS.split():
                (self.root / "bin" / name).symlink_to(shutil.which(name) or f"/usr/bin/{name}")
            (self.root / "usr/bin/dpkg").write_text(DPKG)
            (self.root / "usr/bin/dpkg").chmod(0o755)
            for name in ("info", "updates", "triggers"):
                (self.root / "var/lib/dpkg" / name).mkdir(parents=True)
            (self.root / "var/lib/dpkg/status").touch()
            for path, version in dict(programs).items():
                self.add(path, version)
            self.nature(**nature)

    def add(self, path, version=""):
        """A double at a path."""
        file = self.root / path
        file.write_text((HERE / "doubles.py").read_text() + (f"# helm {version}\n" if version else ""))
        file.chmod(0o755)

    def nature(self, **keys):
        self.file("var/lib/doubles/nature.json").write_text(json.dumps(keys))

    def file(self, path):
        return self.root / path.lstrip("/")

    def run(self, command, stdin=None):
        """Whether a command succeeded, and its lines."""
        ok, stdout, stderr = self.run_with_streams(command, stdin)
        return ok, stdout if ok else stdout + stderr

    def run_with_streams(self, command, stdin=None):
        """Whether a command succeeded, and the lines of both streams. It fails if a double refused its arguments."""
        places = [str(self.root / place) for place in SECURE_PATH]
        env = {"DOUBLES_ROOT": str(self.root), "PATH": os.pathsep.join(places)}
        env["DOUBLES_PARSERS"] = str(self.root.parent / PARSERS)
        line = PATH.sub(f"{self.root}/", command)
        refused = self.file("var/lib/doubles/refused")
        refused.unlink(missing_ok=True)
        done = subprocess.run(
            ["sh", "-c", line], input=stdin or "", capture_output=True, text=True, env=env, check=False
        )
        if refused.exists():
            return False, [], refused.read_text().splitlines()
        stdout, stderr = (text.replace(str(self.root), "").splitlines() for text in (done.stdout, done.stderr))
        return done.returncode == 0, stdout, stderr

    def put(self, source, path):
        shutil.copyfile(source, self.file(path))

    @property
    def state(self):
        return json.loads(self.file("var/lib/doubles/state.json").read_text())

    def asked(self, program):
        """Return the calls recorded by a double."""
        path = self.file("var/lib/doubles/log")
        lines = [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []
        return [words[1:] for words in lines if words[0] == program]


def main(socket_path):
    """The fleet's own worker, with these hosts under it."""
    from pyinfra.connectors import fake
    from pyinfra.connectors.util import CommandOutput, OutputLine

    from edge.fleet import worker  # patches the standard library first

    def sandbox(connector):
        data = connector.host.data
        return Sandbox(Path(data.fake_directory) / data.fedfleet_site)

    def run_shell_command(self, command, print_output=False, print_input=False, **arguments):
        text = command if isinstance(command, str) else command.get_raw_value()
        if text == "sudo -n true":
            return True, CommandOutput([])
        ok, stdout, stderr = sandbox(self).run_with_streams(text, arguments.get("_stdin"))
        lines = [OutputLine("stdout", line) for line in stdout]
        lines += [OutputLine("stderr", line) for line in stderr]
        return ok, CommandOutput(lines)

    def put_file(self, filename_or_io, remote_filename, *args, **arguments):
        sandbox(self).put(filename_or_io, remote_filename)
        return True

    fake.FakeConnector.connect = lambda self: None
    fake.FakeConnector.run_shell_command = run_shell_command
    fake.FakeConnector.put_file = put_file
    worker.main(socket_path)


if __name__ == "__main__":
    sys.path.insert(0, str(HERE.parents[2]))
    main(sys.argv[1])
