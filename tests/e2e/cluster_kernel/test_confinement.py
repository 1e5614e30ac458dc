"""Confinement on Debian's kernel, which boots without the cluster and uses this checkout and its Python."""

import json
import shlex
import subprocess
import sys
from xml.etree import ElementTree

import pytest

from fl.system.confinement import centre_confinement
from tests.support.cluster.kube import ROOT
from tests.support.landlock_rights import expected_outcomes

pytestmark = [pytest.mark.cluster, pytest.mark.extended("kernel"), pytest.mark.timeout(3600)]

PYTHON = shlex.quote(sys.executable)
ORDINARY_TESTS = {
    "tests/fl/system/confinement/test_confinement.py": (
        "test_a_confined_process_reaches_only_its_granted_paths_and_its_scratch_directory"
    ),
    "tests/fl/system/confinement/test_older_landlock.py": (
        "test_a_process_still_truncates_its_own_files_and_signals_itself"
    ),
    "tests/fl/flower/apps/test_confined_programs.py": (
        "test_ordinary_programs_work_and_a_download_fails_with_the_way_to_grant_data[native]"
    ),
    "tests/fl/workflows/test_confined.py": (
        "test_a_task_is_evaluated_on_granted_data_with_amended_options_and_never_imported_here[native]"
    ),
}


def run_in_vm(work, *commands):
    """Run shell commands in the checkout; they can write ``$WORK``. pytest shows the console after a failure."""
    lines = [f"WORK={shlex.quote(str(work))}", f"cd {shlex.quote(str(ROOT))}", *commands]
    (work / "script.sh").write_text("\n".join(lines))
    namespaces = ["unshare", "--mount", "--pid", "--kill-child", "--mount-proc"]
    script = ROOT / "tests/support/cluster/run_in_vm.sh"
    subprocess.run([*namespaces, "bash", script, work, ROOT, sys.prefix, sys.base_prefix], check=True)


def test_this_python_finds_its_shared_libraries_in_the_virtual_machine(tmp_path):
    modules = "bz2, ctypes, lzma, pyexpat, sqlite3, ssl, zlib"
    run_in_vm(tmp_path, f'{PYTHON} -c "import {modules}" 2>"$WORK/errors"')
    assert (tmp_path / "errors").read_text() == ""


def test_no_call_reaches_a_right_that_the_oldest_accepted_abi_lacks(tmp_path):
    print_abi = "from fl.system.confinement.centre_confinement import landlock_abi; print(landlock_abi())"
    run_in_vm(
        tmp_path,
        f'{PYTHON} -c "{print_abi}" >"$WORK/abi"',
        f'setsid --wait {PYTHON} -m tests.support.landlock_rights vm >"$WORK/outcomes.json"',
    )
    abi = int((tmp_path / "abi").read_text())
    assert abi == centre_confinement.MIN_LANDLOCK_ABI
    assert json.loads((tmp_path / "outcomes.json").read_text()) == expected_outcomes(abi, is_vm=True)


def test_an_uploaded_app_and_an_evaluation_at_the_centre_run_confined(tmp_path):
    tests = shlex.join(f"{file}::{name}" for file, name in ORDINARY_TESTS.items())
    options = '-q --timeout=0 --basetemp=/tmp/tests -o cache_dir=/tmp/cache --junitxml="$WORK/report.xml"'
    run_in_vm(tmp_path, f"{PYTHON} -m pytest {options} {tests}")
    cases = ElementTree.parse(tmp_path / "report.xml").iter("testcase")
    problems = {case.get("name"): [problem.tag for problem in case] for case in cases}
    assert problems == {name: [] for name in ORDINARY_TESTS.values()}


def test_a_sites_custom_code_is_confined(tmp_path):
    chosen = "'this and kernel and (forbidden or files_work or grants)'"  # the machine has no compiler
    options = '-q --timeout=0 --basetemp=/tmp/tests -o cache_dir=/tmp/cache --junitxml="$WORK/report.xml"'
    run_in_vm(
        tmp_path, f"{PYTHON} -m pytest {options} tests/fl/system/confinement/test_task_confinement.py -k {chosen}"
    )
    cases = ElementTree.parse(tmp_path / "report.xml").iter("testcase")
    assert [[problem.tag for problem in case] for case in cases] == [[]] * 4
