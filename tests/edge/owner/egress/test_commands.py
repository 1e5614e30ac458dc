"""``fl site log`` and ``fl site report``."""

import codecs
import csv
import io
import json
import re
import shutil

import pytest

from edge.owner import egress
from edge.owner.egress import ledger_guard, summary
from fl import cli
from fl.errors import NotNowError
from fl.privacy.cost import epsilon_of
from fl.protocol.release import Release
from fl.protocol.study import Study
from tests.support.egress import APP, make_home, refuse, request, send, send_private

MARKUP = '<script>alert(1)</script><img src="http://127.0.0.1:9/x"> [red]\\[/x] {{ 7 * 7 }}'


@pytest.fixture
def home(tmp_path):
    home = make_home(tmp_path / "site")
    send_private(home, 2)
    send(home, run="lung-1", project="xray", dataset="lung", protection="masked", purpose=MARKUP)
    refuse(home, run="lung-2", project="xray")
    send(home, run="own-1", project="xray", dataset="lung", protection="noised", is_builtin=False)
    study = Study(run="own-1", project="xray", purpose=MARKUP)
    egress.record_decision(home, "approved", study, app=APP, dataset="lung", until="2027-01-01")
    return home


@pytest.fixture
def fl(home, capsys):
    def run(*words, status=0, at=home):
        found = cli.run(["site", *words, "--home", str(at.path)])
        output = capsys.readouterr()
        assert found == status, output
        return output

    return run


def report(fl, home, *words):
    fl("report", "--out", str(home.path / "report.html"), *words, at=home)
    return (home.path / "report.html").read_text()


def words_of(html):
    return " ".join(re.sub(r"<style>.*</style>|<[^>]+>", " ", html, flags=re.DOTALL).split())


def truncate(home):
    path = home.egress / "000001.jsonl"
    path.write_bytes(b"".join(path.read_bytes().splitlines(keepends=True)[:3]))


def test_the_table_shows_what_left_and_never_a_claim_as_the_protection(fl):
    rows = [re.split(r"  +", line)[1:] for line in fl("log").out.splitlines()]
    assert rows[2] == ["cardio", "heart-1", "train", "heart", "800", "1.0 KiB", "noised", "+0.5", "age, ill"]
    assert rows[5][-2:] == ["refused", "outside hours.work"]
    assert rows[6][-2:] == ["unknown", "custom code abababab, which claims noised; age, ill"]
    latest = fl("log", "--last", "2")
    assert (len(latest.out.splitlines()), "these are the latest 2" in latest.err) == (3, True)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("--project xray", [4, 5, 6, 7]),
        ("--run heart-1", [2, 3]),
        ("--run 7 --dataset lung", [4, 6]),
        ("--protection noised", [2, 3]),
        ("--protection unknown", [6]),
        ("--refused", [5]),
        ("--since 1h --last 2", [6, 7]),
        ("--until 2020-01-01", []),
        ("--since 2999-01-01T00:00+01:00", []),
    ],
)
def test_filters_select_entries(fl, options, expected):
    assert [entry["seq"] for entry in json.loads(fl("log", "--json", *options.split()).out)] == expected


def test_a_complete_json_lines_export_is_the_log_itself(fl, home):
    send(home, 300, purpose="Größe " * 100)  # several blocks when read backwards
    content = (home.egress / "000001.jsonl").read_text()
    assert fl("log", "--format", "jsonl").out == fl("log", "--format", "jsonl", "--last", "999").out == content


def test_the_csv_export_has_no_formulas(fl, home):
    for text in ("=1+1", "  @SUM(A1)", "-2,+3", 'a;=cmd|" /c calc"'):
        send(home, purpose=text)
    exported = fl("log", "--format", "csv").out.encode()
    assert exported.startswith(codecs.BOM_UTF8)
    rows = list(csv.DictReader(io.StringIO(exported.decode("utf-8-sig"))))
    assert [row["purpose"] for row in rows[-4:]] == ["'=1+1", "'@SUM(A1)", "'-2,+3", 'a;\'=cmd|" /c calc"']
    assert [rows[1][key] for key in ("columns", "rows", "epsilon", "verified")] == ["age | ill", "800", "0.5", "True"]


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ("--since yesterday", "--since is 'yesterday', must be a date"),
        ("--until 999999w", "--until is '999999w'"),
        ("--since 2026-02-01 --until 2026-01-01", "is after --until"),
        ("--protection noisy", "noised"),
        ("--project xray verify", "takes no filter"),
    ],
)
def test_an_invalid_option_is_named(fl, options, error):
    assert error in fl("log", *options.split(), status=2).err


def test_a_site_without_a_log_and_a_directory_that_is_no_site(fl, tmp_path):
    empty = make_home(tmp_path / "empty")
    assert "nothing has been logged yet" in fl("log", at=empty).err
    assert "log empty" in report(fl, empty)
    assert not empty.egress.exists()
    shutil.rmtree(empty.path)
    assert "not a site's state directory" in fl("log", "verify", at=empty, status=2).err


def test_every_view_reports_a_truncated_log_and_then_the_owners_decision(fl, home):
    assert json.loads(fl("log", "verify", "--json").out)["entries"] == 7
    assert json.loads(fl("log", "--json", "verify").out)["entries"] == 7
    truncate(home)
    location = "000001.jsonl is truncated after entry 3"
    assert location in fl("log", "verify", status=1).err
    assert location in fl("log", "verify", status=1).err
    assert location in fl("log", "--format", "csv", status=1).err
    assert "the egress log was changed" in fl("log").err
    assert re.search(f"log incomplete.*{location}", words_of(report(fl, home)))

    fl("log", "accept", "--reason", "<b>restored</b>")
    assert re.search(f"accepted gap +{location}.*<b>restored</b>", fl("log", "verify").out)
    assert "accepted the gap (<b>restored</b>)" in fl("log").out
    assert re.search(f"log has accepted gaps.*{location}.*&lt;b&gt;restored", words_of(report(fl, home)))


def test_an_edited_entry_cannot_break_a_command_or_drive_the_terminal(fl, home):
    path = home.egress / "000001.jsonl"
    edited = path.read_text().replace('"rows":800', '"rows":"x"', 1).replace("lung-1", "\\u001b[2J\\ud800")
    path.write_text(edited)
    table = fl("log").out
    assert ("DAMAGED ENTRY" in table, "\x1b" in table) == (True, False)
    for output_format in ("csv", "jsonl"):
        assert "\x1b" not in fl("log", "--format", output_format, status=1).out
    assert "log incomplete" in report(fl, home)


def test_the_report_states_who_asked_why_and_what_left(fl, home):
    html = report(fl, home)
    text = words_of(html)
    assert "Project cardio, dataset heart Submitter ada Stated purpose Predict risk Runs heart-1" in text
    assert "noised : 2 replies, 2.0 KiB Columns used age, ill Rows used up to 800" in text
    assert "unknown : 1 reply, 1.0 KiB (the code's own claim, not verified: noised)" in text
    assert re.search("outside hours.work xray 1 .* approved by .* until 2027-01-01", text)
    assert ("<script" in html, "<img" in html, "{{ 7 * 7 }}" in html) == (False, False, True)
    assert "No study sent a request in this period" in report(fl, home, "--until", "2020-01-01")


def test_protocol_steps_are_folded_into_their_request_unless_they_carry_text(fl, home):
    for step, texts in [("ping", ()), ("secure aggregation: advertise", ()), ("secure aggregation: share", ["lost"])]:
        egress.record(home, request(), dataset="heart", release=Release(request=step), bytes_sent=9, texts=texts)
    text, table = words_of(report(fl, home)), fl("log").out
    assert re.search("Replies sent 5 .* 2 protocol steps.* heart-1 Requests train Code .* warnings sent lost", text)
    assert ("advertise" in text + table, "lost" in table) == (False, True)
    assert "advertise" in fl("log", "--format", "csv").out


@pytest.mark.parametrize("then", ["plain", "masked", "custom code", "rollback", "gap"])
def test_the_report_shows_a_bound_only_while_one_holds(fl, tmp_path, then):
    site = make_home(tmp_path / "private", "version = 2\n[privacy]\nepsilon = 8.0\n")
    send_private(site, 3)
    refuse(site)
    bound = f"ε = {epsilon_of(0.03, 1e-5):.2f} for each record"
    assert bound in report(fl, site)
    if then == "rollback":
        shutil.rmtree(site.secagg)
    elif then == "gap":
        truncate(site)
    else:
        send(site, protection="noised" if then == "custom code" else then, is_builtin=then != "custom code")
    html = report(fl, site, "--until", "2020-01-01")
    assert ("for each record, at" in html, "No guarantee" in html) == (False, True)


def test_the_report_has_a_bounded_size_and_exact_totals(fl, home, monkeypatch):
    for name in ("MAX_STUDIES", "MAX_DATASETS", "MAX_REASONS", "MAX_NAMES"):
        monkeypatch.setattr(summary, name, 4)

    def add(numbers):
        for number in numbers:
            send(home, run=f"run-{number}", project=f"p{number}", dataset=f"d{number}")
            refuse(home, f"reason {number}", project=f"p{number}")
        return report(fl, home)

    short, long = add(range(10)), add(range(10, 40))
    assert len(long) - len(short) < 100
    assert "Replies sent 44 " in words_of(long)
    assert "All later studies" in long


def test_the_report_does_not_overwrite_the_log(fl, home):
    for out in (home.egress / "000001.jsonl", home.path, home.path / "no" / "report.html"):
        assert "must be a file in an existing directory" in fl("report", "--out", str(out), status=2).err


@pytest.mark.extended
@pytest.mark.browser
def test_the_page_is_self_contained_accessible_and_fits_a_phone(fl, home, chromium):
    from tests.support import browser

    truncate(home)
    with pytest.raises(NotNowError):
        ledger_guard.check(home)
    send(home, purpose=MARKUP + "x" * 500)
    refuse(home, MARKUP)
    report(fl, home)
    page = chromium.new_page(viewport={"width": 390, "height": 800})
    watched = browser.Watched(page)
    page.goto((home.path / "report.html").as_uri())
    assert (watched.errors, len(watched.asked)) == ([], 1)
    assert MARKUP in page.inner_text("#studies")
    assert page.evaluate("document.documentElement.scrollWidth") <= 390
    assert browser.serious(page) == []
