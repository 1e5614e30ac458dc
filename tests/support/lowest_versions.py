"""Test with the lowest version of each direct dependency: ``python -m tests.support.lowest_versions [PYTEST-OPTION…]``.

Every requirement of the package and of its extras, except ``dev`` and ``docs``, is pinned to its lower bound, so a
bound that cannot be installed is an error. Other packages keep their version in ``constraints.txt`` where possible.
The environment is ``.fedfleet/lowest``, and is updated when a bound changes. On x86-64, the first run downloads about
3 GB, because PyPI's PyTorch includes CUDA. ``lowest_versions.toml`` lists the tests of each dependency.
"""

import json
import os
import runpy
import shutil
import subprocess
import sys
import tomllib
import venv
from pathlib import Path
from xml.etree import ElementTree

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

ROOT = Path(__file__).parents[2]
ENVIRONMENT = ROOT / ".fedfleet" / "lowest"
PYTHON = ENVIRONMENT / "bin" / "python"
DEVELOPMENT_EXTRAS = ("dev", "docs")


def fail(message):
    sys.exit(f"lowest versions: error: {message}")


def load_project():
    return tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]


def load_groups():
    """Return the tables of ``lowest_versions.toml``, each with ``packages`` and the ``tests`` that use them."""
    return tomllib.loads(Path(__file__).with_suffix(".toml").read_text())["group"]


def third_party(lines):
    return [requirement for requirement in map(Requirement, lines) if requirement.name != "fedfleet"]


def direct_requirements(project):
    lines = list(project["dependencies"])
    for extra, requirements in project["optional-dependencies"].items():
        if extra not in DEVELOPMENT_EXTRAS:
            lines += requirements
    return third_party(lines)


def lower_bounds(project):
    """Return the lowest allowed version of each direct dependency, by canonical name."""
    bounds = {}
    for requirement in direct_requirements(project):
        versions = [clause.version for clause in requirement.specifier if clause.operator in (">=", "==", "~=")]
        if len(versions) != 1:
            fail(f"{requirement} in pyproject.toml must have exactly one lower bound")
        bound = Version(versions[0].removesuffix(".*"))
        if bounds.setdefault(canonicalize_name(requirement.name), bound) != bound:
            fail(f"{requirement.name} has different lower bounds in pyproject.toml; use the same in every extra")
    return bounds


def uv_pip(command, *arguments, python=PYTHON):
    """Run ``uv pip`` with the indexes of pip's configuration, and return its output."""
    installer = runpy.run_path(str(ROOT / ".ci" / "install.py"))
    pip_settings = subprocess.check_output([*installer["PIP"], "config", "list"], text=True)
    environment = installer["settings_for_uv"](pip_settings) | dict(os.environ)
    argv = [sys.executable, "-m", "uv", "pip", command, "--quiet", "--python", python, *arguments]
    result = subprocess.run(argv, cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True, check=False)
    if result.returncode:
        fail(f"uv pip {command} failed, with the message above; if a bound cannot be installed, raise it")
    return result.stdout


def install(project):
    """Create or update the environment."""
    if not PYTHON.exists():
        venv.create(ENVIRONMENT, clear=True, symlinks=True)
    pins = [f"{name}=={bound}" for name, bound in lower_bounds(project).items()]
    tools = third_party(project["optional-dependencies"]["dev"])
    requested = ENVIRONMENT / "requested.txt"
    requested.write_text("".join(f"{line}\n" for line in (*pins, *direct_requirements(project), *tools, "pip")))
    resolved = ENVIRONMENT / "resolved.txt"
    shutil.copy(ROOT / "constraints.txt", resolved)  # uv prefers the versions that its output file already has
    uv_pip("compile", requested, "--output-file", resolved)
    uv_pip("sync", resolved)
    uv_pip("install", "--no-deps", "--editable", ROOT)


def check_installed(bounds, python=PYTHON):
    """Exit unless every package is installed at its bound."""
    packages = json.loads(uv_pip("list", "--format=json", python=python))
    installed = {canonicalize_name(package["name"]): Version(package["version"]).public for package in packages}
    for name, bound in bounds.items():
        if name not in installed or Version(installed[name]) != bound:
            fail(f"{name} is {installed.get(name, 'missing')}, but its bound is {bound}; delete {ENVIRONMENT}")


def run_tests(options):
    """Exit if a test fails or is skipped, because a skipped test leaves a bound unchecked."""
    tests = dict.fromkeys(test for group in load_groups() for test in group["tests"])
    report = ENVIRONMENT / "report.xml"
    argv = [PYTHON, "-m", "pytest", "-q", "-rfEs", "-p", "no:cacheprovider", f"--junitxml={report}", *tests, *options]
    argv += [f"--deselect={test}" for group in load_groups() for test in group.get("deselect", ())]
    environment = os.environ | {
        "PATH": f"{PYTHON.parent}:{os.environ['PATH']}",
        "ORT_DISABLE_TELEMETRY": "1",
        "PYTHONTZPATH": "",  # so that time zones come from the package tzdata
    }
    environment.pop("PYTHONDONTWRITEBYTECODE", None)  # uv compiles nothing, so each process would compile torch
    status = subprocess.run(argv, cwd=ROOT, env=environment, check=False).returncode
    if status:
        sys.exit(status)
    if skipped := ElementTree.parse(report).findall(".//skipped"):
        fail(f"{len(skipped)} tests were skipped; install what their reasons above name")


def main(options):
    project = load_project()
    bounds = lower_bounds(project)
    print(f"==> installing {len(bounds)} dependencies at their lower bounds in {ENVIRONMENT}", flush=True)
    install(project)
    check_installed(bounds)
    run_tests(options)


if __name__ == "__main__":
    main(sys.argv[1:])
