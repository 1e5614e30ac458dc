"""The Python half of build.sh, which documents the variables: ``python -m images.build NAME``.

It runs the builder of ``fl fleet images``, and writes the archive, its digest, its size and an SBOM under fixed names.
"""

from __future__ import annotations

import importlib.util
import json
import os
import subprocess
import sys
import tarfile
import time
from pathlib import Path

from edge.fleet.images import builder, engines
from edge.fleet.images.recipe import Recipe, select_base
from fl import __version__
from fl.errors import FLError, ProcessError
from fl.system.files import write_atomic
from fl.system.installation.cache import cache_directory


def say(text: str) -> None:
    """Print a line as settings.sh does."""
    sys.stderr.write(f"{time.strftime('%T')} images: {text}\n")


def output(command: list[str | Path]) -> str:
    """Run a command, and return its output."""
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


def publish(recipe: Recipe, engine: engines.Engine, job: builder.ImageBuild) -> None:
    """Write the results. The archive is last, because it marks them as up to date."""
    name = recipe.name + recipe.suffix
    target = cache_directory() / f"images/{name}.tar"
    archive = job.archive()
    if target.exists() and target.samefile(archive):
        say(f"{name} is up to date")
        return
    with tarfile.open(archive) as tar:
        index = tar.extractfile("index.json")
        assert index is not None
        digest = json.load(index)["manifests"][0]["digest"]
    container = output(engine.command("from", f"--arch={recipe.architecture}", "--pull-never", job.ensure_image()))
    try:
        mount = output(engine.command("mount", container))
        options = [f"--name=fl-{name}", f"--version={__version__}", f"--digest={digest}", f"--epoch={recipe.epoch}"]
        sbom = output([sys.executable, Path(__file__).with_name("sbom.py"), mount, *options])
        unpacked_mb = output(["du", "-sm", "--apparent-size", mount]).split()[0]
    finally:
        output(engine.command("rm", container))
    write_atomic(target.with_suffix(".sbom.json"), f"{sbom}\n")
    write_atomic(target.with_suffix(".mb"), f"{unpacked_mb}\n")
    write_atomic(target.with_suffix(".digest"), digest)
    link = job.scratch / "link"
    link.hardlink_to(archive)
    link.replace(target)
    say(f"{name}: {unpacked_mb} MB unpacked, {archive.stat().st_size >> 20} MB in the archive, {digest}")


def main(name: str) -> None:
    """Build the image that the variables describe."""
    requirements = os.environ.get("REQUIREMENTS")
    pip = importlib.util.find_spec("pip")
    recipe = Recipe(
        name=name,
        architecture=os.environ["ARCH"],
        base=select_base(name, os.environ.get("BASE")),
        extras=tuple(os.environ.get("EXTRAS", "").replace(",", " ").split()),
        requirements=Path(requirements) if requirements else None,
        epoch=int(os.environ["EPOCH"]),
        host_pip=Path(pip.origin).parent if pip and pip.origin else None,
    )
    engine = builder.select_engine(recipe, "buildah")
    with builder.start(recipe, engine, lambda _: None) as job:
        say(f"{name}: the output of a build goes to {job.log}")
        try:
            publish(recipe, engine, job)
        except ProcessError:
            sys.stderr.write(job.log.read_text(encoding="utf-8")[-4000:])
            raise


if __name__ == "__main__":
    try:
        main(sys.argv[1])
    except FLError as error:
        say(f"{error.message}; {error.hint}" if error.hint else error.message)
        sys.exit(error.exit_status)
