"""What the documentation shows behind a prompt is what is printed today. See ``tests/support/sessions.py``."""

import pytest

from fl import ports
from fl.rounds.config import RunConfig
from simulations import simulate
from tests.support import pages
from tests.support.sessions import Session, compared, steps

CENTRE = ["docs/how-to/enrol-and-revoke-sites.md", "docs/how-to/run-a-centre.md"]
FEDERATION = [
    "docs/tutorials/first-federation.md",
    "docs/tutorials/survive-a-crash.md",
    "docs/tutorials/simulate.md",
    "docs/how-to/use-a-flower-app.md",
    "docs/how-to/secure-aggregation.md",
]
"""In this order: later pages use the runs of earlier ones."""

REPORTS = ["docs/how-to/read-a-report.md", "docs/how-to/read-a-simulation.md"]
ALONE = ["docs/how-to/sign-in.md", "docs/how-to/write-a-task.md", "docs/how-to/run-a-site.md"]
RARE = "docs/how-to/metrics-and-learning-rates.md"
TABLES = "docs/how-to/tabular-data.md"

PATIENTS = """\
Sepsis, ward 7;;;;;;
patient_id;age;crp;ward;admitted;ventilated;sepsis
1;39;8,2;surgery;2024-03-01;no;no
2;73;166,7;medicine;2024-04-30;yes;yes
2;73;40,5;medicine;2024-04-02;no;no
3;51;12,9;surgery;2024-03-17;no;no
4;60;99,1;surgery;2024-03-20;yes;yes
5;44;20,3;neurology;2024-04-11;no;no
"""


@pytest.fixture
def session(tmp_path, monkeypatch):
    """A directory to type in, with an address for the centre of the pages."""
    here = f"127.0.0.1:{ports.free_port()}"
    opened = Session(tmp_path, monkeypatch, {"fl.example.org:8443": here})
    yield opened
    opened.end()


def test_words_are_compared_and_figures_are_not():
    assert compared("round 1: accuracy 0.91, 3 sites\n", "round 1:   accuracy 0.93, 4 sites\n") == {}
    assert compared("round 1: accuracy 0.91, 3 sites\n", "round 1: accuracy 0.61, 3 sites\n") is None
    assert compared("round 1: 3 sites\n", "round 1: 3 nodes\n") is None
    assert compared("12ab34cd 12ab34cd\n", "99ff0000 99ff0000\n") == {"12ab34cd": "99ff0000"}
    assert compared("12ab34cd 12ab34cd\n", "99ff0000 99ff0001\n") is None
    assert compared("…\nkey 12ab-34cd of …\n", "a\nb\nkey 99ff-0000 of berlin\n") == {"12ab-34cd": "99ff-0000"}


def test_every_page_with_a_prompt_is_typed():
    assert {page for page in pages.pages() if any(steps(page))} == {
        *CENTRE,
        *FEDERATION,
        *REPORTS,
        *ALONE,
        RARE,
        "docs/tutorials/fine-tune-a-language-model.md",
        TABLES,
    }


def test_people_sign_in_as_the_page_says(session):
    session.type("fl server init --address fl.example.org:8443 --roster-key-here")
    session.follow("docs/how-to/sign-in.md")


def test_a_task_is_written_and_checked_as_the_page_says(session, capsys):
    page = "docs/how-to/write-a-task.md"
    task, data, *_ = pages.fences(page, "python")
    (session.directory / "wards.py").write_text(task)
    (session.directory / "run.toml").write_text(pages.fences(page, "toml")[0])
    assert "name one with --data" in session.type("fl task train run.toml")
    exec(data, {})
    session.follow(page)


def test_a_table_is_checked_as_the_page_says(session):
    (session.directory / "run.toml").write_text(pages.fences(TABLES, "toml")[0])
    (session.directory / "ward-7").mkdir()
    (session.directory / "ward-7" / "patients.csv").write_text(PATIENTS)
    session.names["/data/ward-7"] = "ward-7"
    session.follow(TABLES)


@pytest.mark.variant
def test_a_rare_class_is_found_as_the_page_says(session):
    (session.directory / "examples").symlink_to(pages.ROOT / "examples")
    session.follow(RARE)


def test_a_policy_allows_what_the_page_says(session):
    page = "docs/how-to/run-a-site.md"
    site, policy = pages.fences(page, "toml")
    home = session.directory / ".fedfleet/site"
    home.mkdir(parents=True)
    (home / "site.toml").write_text(site)
    (home / "policy.toml").write_text(policy)
    session.follow(page, without=["fl site status"])


@pytest.mark.variant
def test_runs_are_drawn_as_the_pages_say(session):
    for directory, seed in {"digits": 1, "sweep/one": 1, "sweep/two": 2}.items():
        tables = {"task": {"name": "digits", "network": "mlp"}, "run": {"name": "digits", "rounds": 1, "seed": seed}}
        simulate(RunConfig.from_dict(tables), session.directory / "runs" / directory, sites=3)
    for page in REPORTS:
        session.follow(page)


@pytest.mark.federation
@pytest.mark.timeout(300)
def test_a_centre_does_what_its_pages_say(session):
    """A site joins, works, and is revoked."""
    enrol, run = CENTRE

    def start():
        gateway = f'[gateway]\nlisten = ["{session.places["fl.example.org:8443"]}"]\n'
        file = session.directory / ".fedfleet/server/server.toml"
        file.write_text(file.read_text().partition("[gateway]")[0] + gateway + '[control]\nlisten = "127.0.0.1:0"\n')
        session.start("fl server up", until="sites reach it")

    def work():
        session.start("fl site run", until="")
        (session.directory / "run.toml").write_text('[task]\nname = "digits"\n[run]\nname = "digits"\n')
        session.follow(run, without=["fl server up"])

    session.follow(
        enrol,
        before={"fl site add berlin --out berlin.token": start, "fl site list": work},
        waiting={"fl site join @berlin.token": "an operator has to approve"},
    )


@pytest.mark.federation
@pytest.mark.timeout(900)
def test_a_federation_on_this_computer_does_what_the_tutorials_say(session):
    """A run, one that is killed and resumed, simulations, a Flower app, and secure aggregation."""
    (session.directory / "examples").symlink_to(pages.ROOT / "examples")
    (session.directory / "clinics.toml").write_text(pages.fences("docs/tutorials/simulate.md", "toml")[0])
    (session.directory / "hidden.toml").write_text(pages.fences("docs/how-to/secure-aggregation.md", "toml")[0])
    session.start(next(pages.typed(FEDERATION[0])), until="ready at")
    for page in FEDERATION:
        session.follow(page)


@pytest.mark.slow
def test_strategies_compare_as_the_page_says(session):
    page = "docs/how-to/choose-a-strategy.md"
    (session.directory / "examples").symlink_to(pages.ROOT / "examples")
    (code,) = pages.fences(page, "python")
    shown = next(text for text in pages.fences(page, "") if text.startswith("fedavg "))
    (session.directory / "compare.py").write_text(code)
    printed = session.type("python compare.py 2>/dev/null")
    assert [line.split()[0] for line in printed.splitlines()] == [line.split()[0] for line in shown.splitlines()]
    for then, now in zip(shown.splitlines(), printed.splitlines(), strict=True):
        assert float(now.split()[1]) == pytest.approx(float(then.split()[1]), abs=0.05)
