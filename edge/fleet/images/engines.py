"""The command lines in which Docker 23, Podman 4.3 and buildah 1.28 differ."""

from __future__ import annotations

import abc
import os
import platform
import re
import shutil
import subprocess
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import ClassVar

from edge.fleet.images import docker_archive
from edge.fleet.images.recipe import MACHINES
from fl.errors import InputError, ProcessError
from fl.system.installation.cache import cache_directory

Run = Callable[[Sequence[str | Path]], str]
"""Runs a long command with progress, and returns its output."""

QUERY_TIMEOUT_S = 120
BINFMT = Path("/proc/sys/fs/binfmt_misc")
PROXY_VARIABLES = ("HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY")


def environment() -> dict[str, str]:
    """Return the variables of a long command.

    buildah 1.28 and Podman 4.3 keep pip's cache in TMPDIR under one name for all users, so they get a private one.
    Without root or XDG_RUNTIME_DIR it is unchanged, because their sockets and logins may then be in it.
    """
    variables = dict(os.environ)
    if os.geteuid() == 0 or variables.get("XDG_RUNTIME_DIR"):
        private = cache_directory() / "images/tmp"
        private.mkdir(mode=0o700, exist_ok=True)
        variables["TMPDIR"] = str(private)
    return variables


class Engine(abc.ABC):
    """A program that builds images. The defaults are those that Podman and buildah share."""

    name: ClassVar[str]
    pull_option: ClassVar[str] = "--pull-always"

    def command(self, *arguments: str | Path) -> list[str | Path]:
        """Return a command line of the engine."""
        return [self.name, *arguments]

    def query(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run a short command, which may fail."""
        command = self.command(*arguments)
        try:
            return subprocess.run(
                command, capture_output=True, text=True, errors="replace", timeout=QUERY_TIMEOUT_S, check=False
            )
        except (OSError, subprocess.TimeoutExpired) as err:
            return subprocess.CompletedProcess(command, 1, "", str(err))

    def problem(self) -> str | None:
        """Return why the installed program cannot build, if it cannot."""
        result = self.query("info")
        return f"does not work ({_last_line(result.stderr)})" if result.returncode else None

    def can_emulate(self, architecture: str) -> bool:
        """Return whether a build can run another architecture's programs."""
        if platform.system() == "Linux":
            handler = BINFMT / f"qemu-{MACHINES[architecture]}"
            return handler.exists() and handler.read_bytes().startswith(b"enabled")
        return True  # Podman's virtual machine decides

    def image_id(self, reference: str) -> str:
        """Return the ID of a local image, or an empty string."""
        return self.query("image", "inspect", "--format={{.Id}}", reference).stdout.strip()

    def build_options(self, epoch: int, mounts: Mapping[Path, str]) -> list[str]:
        """Return the engine's own options of ``build``. Podman and buildah pass on the proxy variables themselves."""
        options = ["--layers", "--force-rm"]
        # The versions that have this option refuse --timestamp together with the build argument SOURCE_DATE_EPOCH.
        if "--source-date-epoch" in self.query("build", "--help").stdout:
            options += [f"--source-date-epoch={epoch}", "--rewrite-timestamp"]
        else:
            options.append(f"--timestamp={epoch}")
        options += [f"--volume={path}:{target}:ro" for path, target in mounts.items()]
        if mounts:
            # SELinux would deny the access, and the alternative is to relabel the user's files.
            options.append("--security-opt=label=disable")
        return options

    @abc.abstractmethod
    def export(self, reference: str, archive: Path, run: Run) -> None:
        """Write an OCI archive, in a temporary directory."""

    def push(self, reference: str, destination: str, scratch: Path, run: Run) -> str:
        """Push an image, and return its digest in the registry."""
        run(self.command("push", f"--digestfile={scratch / 'digest'}", reference, destination))
        return (scratch / "digest").read_text(encoding="utf-8").strip()


class Podman(Engine):
    """Podman, with the user's storage."""

    name = "podman"

    def export(self, reference: str, archive: Path, run: Run) -> None:
        run(self.command("save", "--format=oci-archive", f"--output={archive}", reference))


class Buildah(Engine):
    """buildah, with its own storage in the cache. It needs no container runtime."""

    name = "buildah"

    def command(self, *arguments: str | Path) -> list[str | Path]:
        storage = cache_directory() / "buildah"
        return [self.name, f"--root={storage}/root", f"--runroot={storage}/run", "--storage-driver=overlay", *arguments]

    def image_id(self, reference: str) -> str:
        return self.query("inspect", "--type=image", "--format={{.FromImageID}}", reference).stdout.strip()

    def build_options(self, epoch: int, mounts: Mapping[Path, str]) -> list[str]:
        return ["--isolation=chroot", *super().build_options(epoch, mounts)]

    def export(self, reference: str, archive: Path, run: Run) -> None:
        run(self.command("push", reference, f"oci-archive:{archive}:{reference}"))


class Docker(Engine):
    """Docker with BuildKit, and either of its image stores."""

    name = "docker"
    pull_option = "--pull"

    def problem(self) -> str | None:
        # With --format, some clients exit with status 0 although no engine answers.
        result = self.query("info", "--format={{.ServerVersion}}")
        if result.returncode or not result.stdout.strip():
            return f"cannot reach its engine ({_last_line(result.stderr)})"
        if self.query("buildx", "version").returncode:
            return "lacks the buildx plugin"
        is_snap = Path(shutil.which(self.name) or "").resolve().name == "snap"  # /snap/bin links to this launcher
        if is_snap and not _can_snap_read(cache_directory()):
            return f"is a snap, which cannot read {cache_directory()} (set FEDFLEET_CACHE=~/fedfleet-cache)"
        return None

    def can_emulate(self, architecture: str) -> bool:
        return f"linux/{architecture}" in self.query("buildx", "inspect").stdout

    def build_options(self, epoch: int, mounts: Mapping[Path, str]) -> list[str]:
        if mounts:
            raise InputError(
                f"pip is configured to use the local path {next(iter(mounts))}, which a Docker build cannot mount",
                hint="use --engine podman or buildah, or give pip a URL instead",
            )
        # An argument without a value is read from the environment. These ones are not recorded in the image.
        proxies = [f"--build-arg={name}" for name in sorted(os.environ) if name.upper() in PROXY_VARIABLES]
        return ["--load", "--progress=plain", "--provenance=false", *proxies]

    def export(self, reference: str, archive: Path, run: Run) -> None:
        saved = archive.with_name("saved.tar")
        run(self.command("save", f"--output={saved}", reference))
        docker_archive.convert(saved, archive, reference)

    def push(self, reference: str, destination: str, scratch: Path, run: Run) -> str:
        run(self.command("tag", reference, destination))
        output = run(self.command("push", destination))
        match = re.search(r": digest: (sha256:[0-9a-f]{64}) size: ", output)
        if match is None:
            raise ProcessError(f"docker did not report the digest of {destination}")
        return match[1]


ENGINES: dict[str, Engine] = {"docker": Docker(), "podman": Podman(), "buildah": Buildah()}


def find(name: str | None) -> Engine:
    """Return the named engine, or else the first one that works."""
    if name and name not in ENGINES:
        raise InputError(f"the engine is {name!r}, must be docker, podman or buildah")
    problems = []
    for candidate in [name] if name else ENGINES:
        engine = ENGINES[candidate]
        problem = engine.problem() if shutil.which(candidate) else "is not installed"
        if problem is None:
            return engine
        problems.append(f"{candidate} {problem}")
    raise InputError(
        f"cannot build images: {'; '.join(problems)}", hint="install Podman, buildah, or Docker 23 or later with buildx"
    )


def _can_snap_read(path: Path) -> bool:
    """Return whether a path is in the home directory, and not in a hidden entry of it (canonical/docker-snap#334)."""
    return not os.path.relpath(path.resolve(), Path.home().resolve()).startswith(".")


def _last_line(text: str) -> str:
    return text.strip().rpartition("\n")[2] or "no message"
