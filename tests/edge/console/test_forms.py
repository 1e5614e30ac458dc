"""Every form of the console does what its page showed, once. The forms are found from the routes."""

import pytest

from edge.console import users, worker
from edge.owner.approvals import decisions, store
from edge.owner.egress import site_pause
from edge.owner.egress.reader import Reader
from fl.errors import NotNowError
from fl.policy.loader import Policy
from tests.support import form_contract
from tests.support.approvals import a_home, a_request, ask
from tests.support.console_seeds import console_of
from tests.support.forms import differences
from tests.support.owner_console import client, run_in_thread, running

pytestmark = pytest.mark.guarantee

GLM = {"name": "glm", "family": "gaussian", "target": "crp", "columns": ["age"]}
REASON = {"reason": "Ærlig <no>"}
FORMS = {
    "approve": ("approved", {"until": "2998-07-06"}),
    "reject": ("rejected", REASON),
    "revoke": ("revoked", REASON),
    "lift": ("hold_lifted", {}),
    "settle": ("dataset_settled", {}),
    "pause": ("paused", {}),
    "resume": ("resumed", {}),
}
"""The outcome that each form logs, and what its user types."""


class Console:
    """See ``form_contract.Application``."""

    def __init__(self, home, browser):
        self.home = home
        self.browser = browser
        self.sign_in()

    def changes(self):
        entries = Reader(self.home.egress).forward()
        return [entry["outcome"].replace(" ", "_") for entry in entries if entry.get("user") == "Kari (console)"]

    def end_session(self):
        users.remove(self.home, "Kari")

    def sign_in(self):
        self.browser.post("/sign-in", data={"token": users.add(self.home, "Kari")})


def case_of(name, page):
    outcome, typed = FORMS[name]
    action = f"/{name}" if name in ("pause", "resume") else f"{page}/{name}"
    return form_contract.Case(page, action, outcome, typed)


def prepare(home, action):
    """Put the site in a state in which it offers the form, and return the form's page."""
    policy = Policy.from_file(home.policy)
    if action == "resume":
        site_pause.pause(home)
    if action in ("pause", "resume"):
        return "/activity"
    if action == "settle":
        earlier = store.find(home, ask(home, a_request(task=GLM), gaps=(), dataset="old").id)
        decisions.approve(home, policy, earlier, "2999-01-01", accept_risk=True)
    with pytest.raises(NotNowError):
        ask(home, a_request(task=GLM))
    (entry,) = store.pending(home)
    if action == "revoke":
        decisions.approve(home, policy, entry, "2999-01-01")
    elif action == "lift":
        decisions.reject(home, policy, entry, "no")
    return f"/studies/{entry.id}"


@pytest.fixture
def home(tmp_path):
    home = a_home(tmp_path / "site", "version = 3\n")
    (tmp_path / "t.csv").write_text("id,age,crp\n" + "".join(f"p{i},{51 + i % 6},{i}.5\n" for i in range(60)))
    home.datasets.write_text(f'[datasets.heart]\npath = "{tmp_path / "t.csv"}"\nid_column = "id"\n')
    return home


@pytest.fixture
def console(home, monkeypatch):
    monkeypatch.setattr(worker, "_run", run_in_thread)
    with running(home) as server, client(server.url) as browser:
        browser.follow_redirects = False
        yield Console(home, browser)


@pytest.fixture(params=FORMS)
def case(request, home):
    return case_of(request.param, prepare(home, request.param))


def test_every_form_has_a_case(home):
    assert form_contract.uncovered(console_of(home), [case_of(name, "/studies/abc") for name in FORMS]) == set()


def test_a_form_does_what_its_page_showed_once(console, case):
    form_contract.check(console, case)


def test_a_second_tab_is_refused_with_what_the_first_has_changed(console, case):
    first = case.open(console)
    second = case.open(console)
    assert first.send(console.browser).status_code == 303
    refusal = second.send(console.browser)
    assert refusal.status_code == 409
    assert differences(refusal.text)
    assert console.changes() == [case.changes]
