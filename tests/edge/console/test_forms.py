"""Every form of the console does what its page showed, once. The forms are found from the routes."""

import concurrent.futures
import html
import json
import re

import pytest

from edge._console import app, guard, users, worker
from edge.approvals import decisions, store
from edge.egress import _pause
from edge.egress.reader import Reader
from fl._web import forms
from fl.errors import NotNowError
from fl.policy.loader import Policy
from tests.support.approvals import a_home, a_request, ask
from tests.support.owner_console import client, run_in_thread, running, sign_in, submit_form

pytestmark = pytest.mark.guarantee

GLM = {"name": "glm", "family": "gaussian", "target": "crp", "columns": ["age"]}
ACTIONS = [
    route.path.rpartition("/")[2]
    for router in app.ROUTERS
    for route in router.routes
    if route.methods != {"GET"} and route.path not in (guard.SIGN_IN, guard.SIGN_OUT)
]
TYPED = {"approve": {"until": "2998-07-06"}, "reject": {"reason": "Ærlig <no>"}, "revoke": {"reason": "Ærlig <no>"}}


def prepare(home, action):
    """Put the site in a state in which it offers the form, and return the form's page."""
    policy = Policy.from_file(home.policy)
    if action == "resume":
        _pause.pause(home)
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
def http(home, monkeypatch):
    monkeypatch.setattr(worker, "_run", run_in_thread)
    with running(home) as console, client(console.url) as http:
        yield http


@pytest.fixture(params=ACTIONS)
def action(request):
    return request.param


@pytest.fixture
def page(home, http, action):
    return sign_in(http, home, path=prepare(home, action))


def send(http, page, action):
    return submit_form(http, page, action, **TYPED.get(action, {}))


def count_effects(home):
    return sum(entry.get("user", "").endswith("(console)") for entry in Reader(home.egress).forward())


def test_every_repetition_gets_the_first_answer(home, http, page, action):
    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        answers = list(pool.map(lambda _: send(http, page, action), range(2)))
    answers.append(send(http, page, action))
    assert [answer.status_code for answer in answers] == [200] * 3
    assert len({answer.url for answer in answers}) == 1
    assert count_effects(home) == 1


def test_an_outdated_page_is_refused_with_what_has_changed(home, http, page, action):
    send(http, http.get(page.url), action).raise_for_status()
    refusal = send(http, page, action)
    assert refusal.status_code == 409
    shown, current = re.search(r'<th scope="row">.*?</th><td>(.*?)</td><td>(.*?)</td>', refusal.text).groups()
    assert shown != current
    assert count_effects(home) == 1


def test_after_an_ended_session_the_page_has_the_input_and_nothing_is_replayed(home, http, page, action):
    users.remove(home, "Kari")
    sign_in_page = send(http, page, action)
    restored = submit_form(http, sign_in_page, "sign-in", token=users.add(home, "Ola"))
    assert restored.url == page.url
    assert "as you left it" in restored.text
    for value in TYPED.get(action, {}).values():
        assert f'value="{html.escape(value)}"' in restored.text
    assert count_effects(home) == 0
    send(http, restored, action).raise_for_status()
    assert count_effects(home) == 1


def test_a_form_without_its_key_or_its_state_does_nothing(home, http, page, action):
    for field, value, status in ((forms.KEY, "", 400), (forms.SHOWN, "[", 400), (forms.SHOWN, json.dumps({}), 409)):
        assert submit_form(http, page, action, **TYPED.get(action, {}), **{field: value}).status_code == status
    assert count_effects(home) == 0
