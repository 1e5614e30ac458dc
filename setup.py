"""Adds the Helm charts, examples and the images' recipe to the built package. Other settings are in pyproject.toml."""

from pathlib import Path
from shutil import copy, copytree, ignore_patterns

from setuptools import setup
from setuptools.command.build_py import build_py


class BuildWithFolders(build_py):
    """Copies the charts and examples to the directory in which ``fl.system.installation.resources`` finds them."""

    def run(self) -> None:
        """Build, then copy the directories. An editable install uses those in the repository."""
        super().run()
        if self.editable_mode:
            return
        for name in ("helm/fl-server", "helm/fl-site", "examples", "images"):
            to = Path(self.build_lib, "fl", "carried_folders", name)
            copytree(name, to, ignore=ignore_patterns("ci", "minilm", "__pycache__", "*.py[cod]"), dirs_exist_ok=True)
        for name in ("Containerfile", ".dockerignore", "pyproject.toml", "constraints.txt", "README.md", "LICENSE"):
            copy(name, Path(self.build_lib, "fl", "carried_folders"))


setup(cmdclass={"build_py": BuildWithFolders})
