"""Comparing an app's declared requirements with an environment, and finding its unconditional imports."""

import io
import zipfile

import pytest

from fl.flower.apps.environment import Declaration, compare, unconditional_imports
from fl.protocol.requirements import Report, Unmet
from tests.support.wheels import app_files, app_requiring, install


@pytest.mark.parametrize(
    ("requirement", "expected"),
    [
        ("My.Tool", None),
        ("MY_tool==2.1", None),
        ("my-tool==2.1+cpu", None),
        ("my-tool==2.1+cu121", ("version", "2.1+cpu is installed")),
        ("my-tool<2", ("version", "2.1+cpu is installed")),
        ("candidate>=2", None),
        ("absent", ("missing", "")),
        ("absent; sys_platform == 'win32'", None),
        ("absent; python_version >= '3'", ("missing", "")),
        ("my-tool @ https://example.invalid/my_tool-9-py3-none-any.whl", None),
        ("absent @ git+https://example.invalid/absent", ("missing", "")),
        ("my-tool[present,unknown]", None),
        ("my-tool[Fast_IO]", ("extra", "needs absent>=3")),
        ("my-tool[all]", ("extra", "needs absent>=3")),
        ("flwr[simulation]>=1.0", None),
    ],
)
def test_a_requirement_is_compared_as_pip_would(tmp_path, monkeypatch, requirement, expected):
    requires = [
        "candidate; extra == 'present'",
        "absent>=3; extra == 'fast-io'",
        "my-tool[all,fast-io]; extra == 'all'",
    ]
    install(tmp_path / "owned", "my-tool", "2.1+cpu", requires=requires)
    install(tmp_path / "owned", "candidate", "3.0rc1")
    monkeypatch.syspath_prepend(tmp_path / "owned")
    assert compare(Declaration.of(app_requiring([requirement]))) == ((Unmet(0, *expected),) if expected else ())


def test_an_invalid_entry_does_not_prevent_the_check_of_the_others():
    with zipfile.ZipFile(bundle := io.BytesIO(), "w") as archive:  # flwr build would refuse it
        for path, text in app_files(["https://user:secret@example.invalid", 3, "absent"]).items():
            archive.writestr(path, text)
    declaration = Declaration.of(bundle.getvalue())
    assert declaration.problems == tuple(
        f"entry {number} of project.dependencies is not a valid requirement" for number in (1, 2)
    )
    assert compare(declaration) == (Unmet(2, "missing"),)


@pytest.mark.parametrize("bundle", [b"not a ZIP file", app_requiring(["numpy"] * 501)], ids=["damaged", "long"])
def test_a_bundle_without_a_usable_list_is_a_problem_and_not_an_error(bundle):
    declaration = Declaration.of(bundle)
    assert (len(declaration.problems), declaration.requirements) == (1, {})


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("import a.b, c as d\nfrom e.f import g", {"a", "c", "e"}),
        ("from . import task", {"in_task"}),
        ("from .task import name", {"in_task"}),
        ("import pkg.task", {"in_task"}),
        ("from .models.net import *", {"in_task", "in_net"}),
        ("try:\n import a\nexcept ImportError:\n pass\nif False:\n import b\ndef f():\n import c", set()),
        ("\ufeffimport a\r\nimport b\r\n", {"a", "b"}),
        ("not python (", set()),
    ],
)
def test_only_the_top_level_imports_that_a_component_reaches_count(source, expected):
    files = {
        "pkg/__init__.py": b"import in_package",
        "pkg/client.py": source.encode(),
        "pkg/server.py": b"import only_at_the_centre",
        "pkg/task.py": b"import in_task\nimport pkg.client",
        "pkg/models/net.py": b"import in_net\nfrom ..task import name",
    }
    assert unconditional_imports(files, "pkg.client:app") == expected | {"in_package"}


def test_an_app_that_changes_the_import_path_has_no_certain_imports():
    files = {"client.py": b"import sys\nsys.path.append('vendor')\nimport helper", "vendor/helper.py": b""}
    assert unconditional_imports(files, "client:app") == set()


@pytest.mark.parametrize("text", [None, "", "[]", '{"unmet": [1]}', '{"unmet": 1}', "[" * 100_000], ids=range(6))
def test_an_invalid_report_counts_as_unchecked(text):
    assert Report.decode(text) == Report(unchecked="the reply is not a valid report")


def test_a_report_cannot_carry_control_characters_or_long_text():
    (unmet,) = Report.decode(Report((Unmet(0, "missing", "a\x1b\n" + "b" * 999),)).encode()).unmet
    assert unmet.detail == "a  " + "b" * 297
