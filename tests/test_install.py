"""``make install`` passes pip's index settings to uv."""

import os
import runpy
import shutil
import subprocess
import sys
import venv
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[1] / ".ci/install.py"


def test_uv_takes_packages_from_where_pip_does():
    listed = (
        ":env:.find-links='/mine'\n"
        "global.extra-index-url='https://one.test/simple\\nhttps://two.test/simple'\n"
        "global.find-links='/all /others'\n"
        "global.timeout='60'\n"
    )
    assert runpy.run_path(str(SCRIPT))["settings_for_uv"](listed) == {
        "UV_INDEX_STRATEGY": "unsafe-best-match",
        "UV_FIND_LINKS": "/mine",
        "UV_INDEX": "https://one.test/simple https://two.test/simple",
    }


def test_a_missing_pip_is_reported_with_the_fix(tmp_path):
    venv.create(tmp_path, symlinks=True)
    result = subprocess.run([tmp_path / "bin/python", "-I", SCRIPT], capture_output=True, text=True)
    error, hint = result.stderr.splitlines()
    assert result.returncode == 2
    assert "No module named pip" in error
    assert "make clean" in hint


@pytest.mark.extended
def test_make_completes_the_environment_that_a_failed_venv_has_left(tmp_path):
    for name in ("Makefile", "pyproject.toml", "constraints.txt"):
        shutil.copy(SCRIPT.parents[1] / name, tmp_path)
    (tmp_path / ".ci").mkdir()
    (tmp_path / ".ci/install.py").write_text("import pip")
    # Like Debian's Python without python3-venv, which fails after it has linked the interpreter.
    (tmp_path / "debian").write_text(f'"{sys.executable}" "$@" --without-pip; exit 1')

    def install(python):
        command = ["make", "install", f"PYTHON={python}"]
        return subprocess.run(command, cwd=tmp_path, env={"PATH": os.environ["PATH"]}, capture_output=True, text=True)

    assert "install python3-venv" in install("sh debian").stderr
    assert (tmp_path / ".venv/bin/python").exists()
    result = install(sys.executable)
    assert result.returncode == 0, result.stderr
