"""The limits of an uploaded task, and its file in the journal."""

import pytest

from fl.errors import ConfigError, JournalError
from fl.projects import plugins, uploads


@pytest.mark.parametrize(
    "names",
    [["lab.py"], ["lab.py", "lab.signature.json"], ["lab/__init__.py", "lab/nets/v-2.py", "lab.signature.json"]],
)
def test_a_module_or_a_package_is_accepted_and_stored_byte_for_byte(names, tmp_path):
    files = {name: b"\xef\xbb\xbf# \xff\r\n" + name.encode() for name in names}
    plugins.write_files(files, tmp_path / "source")
    assert plugins.module_files("lab:Task", tmp_path / "source") == files
    uploads.check("lab:Task", files)
    uploads.save(files, tmp_path)
    assert uploads.load(tmp_path) == files


@pytest.mark.parametrize(
    "name",
    [
        *("../lab.py", "/lab/a.py", "lab/../../a.py", "lab//a.py", "lab/a.py\n", "lab/\0.py", "lab\\a.py"),
        *("pyproject.toml", "numpy.py", "lab.py", "lab/a.so", "lab/a.pth", "lab/a.py/b.py", "lab/.a.py"),
        "lab/" + "a/" * 7 + "a.py",
        "lab/" + "a" * 200 + ".py",
    ],
)
def test_any_other_file_is_refused(name):
    with pytest.raises(ConfigError, match="the upload cannot contain"):
        uploads.check("lab:Task", {"lab/__init__.py": b"", name: b""})


@pytest.mark.parametrize(
    ("task", "files", "message"),
    [
        ("digits", {"digits.py": b""}, "needs the form"),
        ("../lab:Task", {"lab.py": b""}, "needs the form"),
        ("json:Task", {"json.py": b""}, "name of the library json"),
        ("fl.tasks:Task", {"fl/tasks.py": b""}, "name of the library fl"),
        ("lab:Task", {}, "has no lab.py"),
        ("lab:Task", {"lab.signature.json": b""}, "has no lab.py"),
        ("lab:Task", {"lab.py": bytes(uploads.MAX_BYTES + 1)}, "limits of an upload"),
        ("lab:Task", {f"lab/m{number}.py": b"" for number in range(201)}, "has 201 files"),
    ],
    ids=range(8),
)
def test_an_upload_must_be_the_tasks_module_and_within_the_limits(task, files, message):
    with pytest.raises(ConfigError, match=message):
        uploads.check(task, files)


@pytest.mark.parametrize("text", ["", "{}", "[]", '{"lab.py": 1}', '{"lab.py": "?"}'])
def test_a_damaged_upload_is_an_error_and_not_a_run_without_one(text, tmp_path):
    assert uploads.load(tmp_path) == {}
    (tmp_path / uploads.FILE).write_text(text)
    with pytest.raises(JournalError, match=r"upload\.json"):
        uploads.load(tmp_path)
