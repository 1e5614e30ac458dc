"""Identify the content of a working tree, including its uncommitted changes."""

from __future__ import annotations

import os
import subprocess
import tempfile
from pathlib import Path

CHANGED = "the source changed while it ran"
RELEASE_RESULTS = "tests/release_results.toml"
"""A summary of the record. Its uncommitted changes are ignored, so that it can be written between two parts."""


def git(root: Path, *arguments: str, **variables: str) -> str:
    """Return the output of a git command, or raise ``OSError``."""
    environment = os.environ | variables
    result = subprocess.run(["git", *arguments], cwd=root, env=environment, capture_output=True, text=True, check=False)
    if result.returncode:
        cause = result.stderr.partition("\n")[0]
        raise OSError(f"git cannot read {root} ({cause}); the record needs a git checkout with a commit")
    return result.stdout.strip()


def current_tree(root: Path) -> str:
    """Return the id of the tree that ``git add --all`` would commit. The repository and its index are not changed."""
    objects = root / git(root, "rev-parse", "--git-path", "objects")
    with tempfile.TemporaryDirectory() as directory:
        variables = {
            "GIT_INDEX_FILE": f"{directory}/index",  # a new one, so that git reads every file, whatever its times
            "GIT_OBJECT_DIRECTORY": directory,
            "GIT_ALTERNATE_OBJECT_DIRECTORIES": f'"{objects}"',
        }
        git(root, "read-tree", "HEAD", **variables)
        git(root, "add", "--all", "--", ".", f":(exclude){RELEASE_RESULTS}", **variables)
        return git(root, "write-tree", **variables)


def describe_commit(root: Path, tree: str) -> str:
    """Return the current commit, with the suffix ``-dirty`` if the tree differs from it."""
    commit, committed_tree = git(root, "rev-parse", "HEAD", "HEAD^{tree}").split()
    return commit if tree == committed_tree else f"{commit}-dirty"
