"""Code that resembles a rejected or revoked study's shows that decision first."""

import pytest

from edge.owner.approvals import resemblance, store, study_code
from tests.support.cohort_site import CohortSite
from tests.support.console_seeds import EXAMPLE, LEAKING_SCRIPT, SCRIPT, script_request

PADDING = "".join(f"def helper(value):\n    return value.step{number}({number})\n" for number in range(300))
EDITS = {
    "a comment": LEAKING_SCRIPT + "# tidied\n",
    "a comment on every line": LEAKING_SCRIPT.replace("\n", "  # checked\r\n"),
    "other names": LEAKING_SCRIPT.replace("table", "rows").replace("model", "net").replace("options", "args"),
    "other quotes and spaces": LEAKING_SCRIPT.replace('"', "'").replace(" = ", "="),
    "padding": PADDING + LEAKING_SCRIPT,
    "a part": LEAKING_SCRIPT[len(LEAKING_SCRIPT) // 2 :],
}


@pytest.fixture
def site(tmp_path, capsys):
    return CohortSite(tmp_path, capsys)


def share(own, other, *main_paths):
    return resemblance.Comparison(own).share(other, main_paths)


@pytest.mark.parametrize("edit", EDITS)
def test_an_edit_does_not_hide_the_code(edit):
    assert share({"src/moved.py": EDITS[edit].encode()}, {"train.py": LEAKING_SCRIPT.encode()}) >= 0.9


def test_a_script_is_recognised_among_other_libraries():
    own = {"train.py": LEAKING_SCRIPT.encode(), "a.py": PADDING.encode()}
    other = {"train.py": LEAKING_SCRIPT.encode(), "b.py": "".join(f"x.y{n}[{n}]\n" for n in range(900)).encode()}
    assert share(own, other) < resemblance.THRESHOLD
    assert share(own, other, "train.py") == 1


def test_other_programs_and_empty_or_binary_files_resemble_nothing():
    programs = [path.read_bytes() for path in EXAMPLE.parent.glob("*/*.py")]
    assert len(programs) > 5
    for content in (*programs, b"", b"# only a comment", b"\xff\0"):
        assert share({"a.py": SCRIPT.encode()}, {"a.py": content}) < resemblance.THRESHOLD
    assert share({}, {"a.py": SCRIPT.encode()}) == 0


def test_a_file_that_a_thousand_studies_share_is_read_once(monkeypatch):
    read = []
    shingles = resemblance._shingles
    monkeypatch.setattr(resemblance, "_shingles", lambda content: read.append(content) or shingles(content))
    comparison = resemblance.Comparison({"train.py": SCRIPT.encode()})
    for number in range(1000):
        comparison.share({"library.py": PADDING.encode(), "train.py": f"rate = {number}".encode()})
    assert read.count(PADDING.encode()) == 1
    assert len(read) == 1002


@pytest.mark.parametrize(("command", "verdict"), [("reject", "rejected"), ("revoke", "revoked")])
def test_the_decision_comes_first_and_each_diff_names_its_base(site, command, verdict):
    approved = site.approve(site.wait(**script_request(SCRIPT), purpose="Predict complications"))
    blocked = site.wait(**script_request(LEAKING_SCRIPT), purpose="Debug the model")
    if command == "revoke":
        site.approve(blocked)
    site.fl("study", command, blocked, "--reason", "it prints records")
    study = site.wait(**script_request(EDITS["a comment"]), purpose="Debug the new model", project="other")
    review = site.review(study)
    first = review["sections"][0]["statements"][0]
    assert first["is_warning"]
    assert all(text in first["text"] for text in (blocked, verdict, "it prints records", "Debug the model"))
    assert review["code"]["changes_since_blocked"]["train.py"][-1] == "+# tidied"
    assert "+print(table.to_dict())" in review["code"]["changes"]["train.py"]
    code = next(section for section in review["sections"] if section["key"] == "code")
    since_blocked, since_approved = (it["text"] for it in code["statements"] if it["text"].startswith("Changes"))
    assert all(text in since_blocked for text in (f"{verdict} study {blocked}", "Debug the model"))
    assert all(text in since_approved for text in (f"approved study {approved}", "Predict complications"))


def test_a_renamed_file_is_compared_with_its_old_version():
    old = study_code._sources({"train.py": LEAKING_SCRIPT.encode(), "gone.py": b"x = 1\n"})
    new = study_code._sources({"fit.py": EDITS["a comment"].encode(), "added.py": b"y = 2\n"})
    changes = study_code._changes(old, new)
    assert {path: lines[0] for path, lines in changes.items()} == {
        "added.py": "(new file)",
        "fit.py": "(renamed from train.py)",
        "gone.py": "(removed file)",
    }
    assert [line for line in changes["fit.py"] if line[0] in "+-"] == ["+# tidied"]


def test_a_damaged_bundle_of_a_rejected_study_prevents_no_other_review(site):
    blocked = site.wait(**script_request(LEAKING_SCRIPT))
    site.fl("study", "reject", blocked, "--reason", "no")
    store.bundle_path(site.home, store.find(site.home, blocked).scope.app).write_bytes(b"damaged")
    assert site.review(site.wait(**script_request(SCRIPT), purpose="Other"))["code"]["resembles"] is None
