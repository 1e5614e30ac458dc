"""Builds, exports and pushes one image, and skips the steps whose result is cached.

``images/built`` in the cache maps a digest of all inputs to the engine's image ID (``NAME.INPUTS.id``), and that ID to
an OCI archive (``NAME.ID.tar``). An archive never changes, so a caller can read it while another build runs. One lock
covers all builds, because they share local tags and layers.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import json
import os
import re
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from edge.fleet.images import engines, pip_settings
from edge.fleet.images.engines import Engine
from edge.fleet.images.recipe import OWN_BASE, Recipe, context_digest, root, write_context
from fl import __version__
from fl.errors import InputError, ProcessError
from fl.system.files import write_atomic
from fl.system.installation.cache import cache_directory

Progress = Callable[[str], object]

KEEP_REPLACED_S = 3600
"""How long after its last use a replaced archive is kept, since a bundle may still be reading it."""
CREDENTIALS = re.compile(r"(?<=://)[^/\s]+@")
CAUSES = (
    r"images: error: (?!.*is above)(.+)",  # our scripts
    r"(?m)^(?:#\d+ [\d.]+ )?ERROR: (.+)",  # pip or BuildKit
    r'(?m)^(?!.*STEP )(.+)\n(?:subprocess exited.*\n)*Error: building at STEP "RUN',  # the last output of a step
    r'Error: building at STEP ".*?": (.+)',
    r"(?m)^(.+)\s*\Z",
)
"""Where a failed command states its cause, most specific first."""


def select_engine(recipe: Recipe, name: str | None) -> Engine:
    """Return the engine for an image. Raise an ``InputError`` if it cannot build the image here."""
    name = name or os.environ.get("FEDFLEET_ENGINE")
    if recipe.base == OWN_BASE:
        if name and name != "buildah":
            raise InputError(f"the base own needs buildah, but the engine is {name!r}", hint="--engine buildah")
        name = "buildah"
    engine = engines.find(name)
    if recipe.suffix and not engine.can_emulate(recipe.architecture):
        raise InputError(
            f"{engine.name} cannot run {recipe.architecture} programs here, which building their image needs",
            hint=f"install qemu-user-static, or build on an {recipe.architecture} computer",
        )
    return engine


@contextlib.contextmanager
def start(recipe: Recipe, engine: Engine, progress: Progress, *, refresh: bool = False) -> Iterator[ImageBuild]:
    """Wait for other builds, and yield the job. ``refresh`` pulls the base and rebuilds every layer first."""
    directory = cache_directory() / "images/built"
    directory.mkdir(parents=True, exist_ok=True)
    with (directory / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            progress(f"{recipe.name}: waiting for another build")
            fcntl.flock(lock, fcntl.LOCK_EX)
        job = ImageBuild(recipe, engine, progress, directory)
        job.log.unlink(missing_ok=True)
        shutil.rmtree(job.scratch, ignore_errors=True)  # left by a build that was killed
        job.scratch.mkdir(mode=0o700)
        try:
            if recipe.base == OWN_BASE:
                job.build_base()
            if refresh:
                job.build(refresh=True)
            yield job
        finally:
            shutil.rmtree(job.scratch, ignore_errors=True)


class ImageBuild:
    """The work on one image, while the lock is held."""

    def __init__(self, recipe: Recipe, engine: Engine, progress: Progress, directory: Path) -> None:
        self._recipe = recipe
        self._engine = engine
        self._progress = progress
        self._directory = directory
        self._stem = recipe.name + recipe.suffix
        self._context = recipe.read_context()
        self._code = context_digest(self._context)
        self._tag = f"localhost/fl-{self._stem}:{__version__}"
        self.scratch = directory / "scratch"
        self.log = directory / f"{self._stem}.log"

    def archive(self) -> Path:
        """Return the image's OCI archive in the cache."""
        archive = self._archive_path(self._recorded_id())
        if not archive.exists():
            archive = self._archive_path(self.ensure_image())
        if not archive.exists():
            partial = self.scratch / "image.tar"
            self._engine.export(self._tag, partial, lambda command: self._run("export", command))
            with partial.open("rb") as file:
                os.fsync(file.fileno())
            partial.replace(archive)
        archive.touch()
        for other in self._directory.glob(f"{self._stem}.*.tar"):
            if time.time() - other.stat().st_mtime > KEEP_REPLACED_S:
                other.unlink()
        return archive

    def push(self, destination: str) -> str:
        """Push the image, and return its digest in the registry."""
        self.ensure_image()
        try:
            return self._engine.push(self._tag, destination, self.scratch, lambda command: self._run("push", command))
        except ProcessError as err:
            login = f"{self._engine.name} login {destination.partition('/')[0]}"
            raise ProcessError(err.message, hint=f"check the address and `{login}`; the image stays cached") from err

    def ensure_image(self) -> str:
        """Build the image unless the engine still has it, give it the local tag, and return its ID."""
        image_id = self._recorded_id()
        if image_id and self._engine.image_id(image_id):
            self._run("tag", self._engine.command("tag", image_id, self._tag))
            return image_id
        return self.build()

    def build_base(self) -> None:
        """Build the base image from a Debian mirror, unless it exists."""
        # debootstrap runs programs in a chroot, where that directory does not exist.
        command = ["env", "--unset=TMPDIR", f"ARCH={self._recipe.architecture}", "bash", str(root() / "images/base.sh")]
        self._run("build the base of", command)

    def build(self, *, refresh: bool = False) -> str:
        """Run the engine, which reuses its cached layers, and return the image's ID."""
        recipe = self._recipe
        arguments = recipe.arguments()
        pip = pip_settings.read()
        labels = {
            "org.opencontainers.image.version": __version__,
            "org.opencontainers.image.revision": _revision(),
            "dev.fedfleet.code": self._code,
        }
        mounts = dict(pip.mounts)
        if recipe.host_pip is not None:
            mounts[recipe.host_pip] = "/run/host-python/pip"
        options = self._engine.build_options(recipe.epoch, mounts)
        # In the host's network, a proxy or mirror on its loopback interface or VPN is reachable.
        options += ["--network=host", f"--platform=linux/{recipe.architecture}", f"--tag={self._tag}"]
        options += [f"--build-arg={name}={value}" for name, value in arguments.items()]
        options += [f"--label={name}={value}" for name, value in labels.items()]
        for environment in recipe.environments:
            options += [f"--build-context={name}={path.resolve()}" for name, path in environment.contexts().items()]
        for name, content in pip.secrets.items():
            write_atomic(self.scratch / name, content, mode=0o600, sync=False)
            options.append(f"--secret=id={name},src={self.scratch / name}")
        if refresh:
            options.append("--no-cache")
            if not arguments["BASE"].startswith("localhost/"):
                options.append(self._engine.pull_option)
        context = self.scratch / "context"
        write_context(self._context, context)
        self._run("build", self._engine.command("build", *options, f"--file={context / 'Containerfile'}", context))
        image_id = self._engine.image_id(self._tag)
        if not image_id:
            raise ProcessError(f"{self._engine.name} built {self._tag} but does not have it", hint=f"see {self.log}")
        write_atomic(self._record_path(), image_id)
        return image_id

    def _record_path(self) -> Path:
        """Return the file for the current inputs. They include the base's ID, which a first build's pull changes."""
        arguments = self._recipe.arguments()
        inputs = [self._engine.name, self._code, arguments, self._engine.image_id(arguments["BASE"])]
        return self._directory / f"{self._stem}.{hashlib.sha256(json.dumps(inputs).encode()).hexdigest()}.id"

    def _recorded_id(self) -> str:
        record = self._record_path()
        return record.read_text(encoding="utf-8") if record.exists() else ""

    def _archive_path(self, image_id: str) -> Path:
        return self._directory / f"{self._stem}.{image_id.removeprefix('sha256:')[:24]}.tar"

    def _run(self, verb: str, command: Sequence[str | Path]) -> str:
        """Run a command, and copy its output to the log and the progress display."""
        lines = []
        with (
            self.log.open("a", encoding="utf-8", buffering=1) as log,
            subprocess.Popen(
                command,
                env=engines.environment(),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                errors="replace",
            ) as process,
        ):
            assert process.stdout is not None
            try:
                for raw in process.stdout:
                    line = CREDENTIALS.sub("****@", raw)
                    lines.append(line)
                    log.write(line)
                    self._progress(f"{verb} {self._stem}: {line.strip()[:50]}")
            except BaseException:
                process.terminate()
                raise
        output = "".join(lines)
        if process.returncode:
            causes = (match[1] for pattern in CAUSES if (match := re.search(pattern, output)))
            cause = next(causes, f"exit status {process.returncode}")
            raise ProcessError(
                f"{self._engine.name} could not {verb} {self._stem}: {cause[:400]}",
                hint=f"the full output is in {self.log}; the same command continues after the last finished step",
            )
        return output


def _revision() -> str:
    """Return the checkout's commit. An installed package has none, even inside another repository."""
    if not (root() / ".git").exists() or not shutil.which("git"):
        return "unknown"
    result = subprocess.run(["git", "rev-parse", "HEAD"], cwd=root(), capture_output=True, text=True, check=False)
    return result.stdout.strip() or "unknown"
