"""What users see when a form meets another user's change, a failure or an ended session."""

import re

import pytest
from sqlalchemy import event, func, select, update

from fl.errors import StorageError
from server.actions import sign_in_links
from server.actions.sign_in_links import SignInLinks
from server.store.tables import FormAnswer, FormDraft, SignInLink
from tests.server.web.test_every_form import DIGITS
from tests.server.web.test_every_form import dashboard as dashboard
from tests.support.control_planes import OPERATOR
from tests.support.databases import stored_bytes
from tests.support.forms import HTML, differences, open_form, target_of


def alias_models(dashboard):
    return [move["model"] for move in dashboard.control_plane.client().get("/api/v1/aliases/production").json()]


def count(dashboard, table):
    with dashboard.control_plane.store.read() as session:
        return session.scalar(select(func.count()).select_from(table))


def test_a_rollback_is_refused_after_the_alias_has_moved(dashboard):
    dashboard.actions.models.set_alias(OPERATOR, "production", 3)
    form = open_form(dashboard.browser, "/models", "/models/roll-back")
    assert dashboard.control_plane.client().post("/api/v1/aliases/production/rollback").is_success
    before = alias_models(dashboard)
    refusal = form.send(dashboard.browser)
    assert differences(refusal.text)["Alias production"] == ("model 3", "model 2")
    assert (refusal.status_code, alias_models(dashboard)) == (409, before)


def test_a_promotion_does_not_replace_an_alias_that_its_page_did_not_show(dashboard):
    form = open_form(dashboard.browser, "/models/3", "/models/promote")
    dashboard.actions.models.set_alias(OPERATOR, "staging", 3)
    refusal = form.filled(name="staging").send(dashboard.browser)
    assert differences(refusal.text) == {"Alias staging": ("not shown", "model 3")}
    assert form.send(dashboard.browser).status_code == 303


def test_saving_access_does_not_undo_another_admins_change(dashboard):
    form = open_form(dashboard.browser, "/admin/users/bob", "/admin/users/bob/access")
    dashboard.actions.users.set_role(OPERATOR, "bob", "viewer")
    assert differences(form.filled(submit_code="1").send(dashboard.browser).text) == {"Role": ("operator", "viewer")}
    assert dashboard.changes() == []


def test_a_form_without_a_change_writes_no_audit_row(dashboard):
    for page, action in (
        ("/admin/users/bob", "/admin/users/bob/access"),
        ("/admin/users/ada", "/admin/users/ada/access"),
        ("/admin/projects/xray", "/admin/projects/xray/describe"),
        ("/runs/running", "/runs/running/tags"),
        ("/models/2", "/models/promote"),
    ):
        assert open_form(dashboard.browser, page, action).send(dashboard.browser).status_code == 303
    assert dashboard.changes() == []


def test_a_runs_project_is_one_of_the_existing_ones(dashboard):
    page = dashboard.browser.get("/runs/new").text
    assert re.findall(r"<option[^>]*>([^<]+)</option>", page) == ["default", "xray"]  # mri is archived
    form = open_form(dashboard.browser, "/runs/new", "/runs/new")
    refusal = form.filled(file=DIGITS, project="xrya").send(dashboard.browser)
    assert (refusal.status_code, dashboard.changes()) == (422, [])
    assert "xray" in re.search(r'role="alert">(.*)', refusal.text)[1]


def test_the_store_has_neither_a_new_token_nor_a_draft_in_clear(dashboard):
    secrets = ["the text of a draft"]
    for page, action in (("users/bob", "users/bob/token"), ("invitations", "invitations/replace")):
        answer = open_form(dashboard.browser, f"/admin/{page}", f"/admin/{action}").send(dashboard.browser)
        secrets.append(re.search(r'<pre id="token"[^>]*>([^<]+)', answer.text)[1])
    form = open_form(dashboard.browser, "/runs/new", "/runs/new")
    dashboard.end_session()
    form.filled(file=secrets[0]).send(dashboard.browser)
    assert (count(dashboard, FormAnswer), count(dashboard, FormDraft)) == (2, 1)
    stored = stored_bytes(dashboard.control_plane)
    assert [secret for secret in secrets if secret.encode() in stored] == []


def test_a_failed_commit_removes_and_publishes_nothing_and_the_form_can_be_sent_again(dashboard):
    journal = dashboard.actions.home.runs / "completed"
    journal.mkdir(parents=True)
    form = open_form(dashboard.browser, "/runs/completed/delete", "/runs/completed/delete")
    published = []
    dashboard.control_plane.live.on_publish = published.append

    def fail_if_writing(connection):
        if connection.get_execution_options().get("writes"):
            raise StorageError("the disk is full")

    event.listen(dashboard.control_plane.store.engine, "commit", fail_if_writing)
    assert form.send(dashboard.browser).status_code == 503
    event.remove(dashboard.control_plane.store.engine, "commit", fail_if_writing)
    assert (dashboard.changes(), published, journal.exists()) == ([], [], True)
    assert form.send(dashboard.browser).status_code == 303
    assert (dashboard.changes(), published[0].name, journal.exists()) == (["run.delete"], "completed", False)


def test_a_form_of_an_earlier_session_returns_to_its_page_without_acting(dashboard):
    form = open_form(dashboard.browser, "/admin/projects", "/admin/projects").filled(name="eyes")
    dashboard.sign_in()  # in another tab
    page = form.send(dashboard.browser, follow_redirects=True).text
    assert ('value="eyes"' in page, dashboard.changes()) == (True, [])
    assert 'value="eyes"' not in dashboard.browser.get("/admin/projects").text


def test_only_the_dashboards_own_pages_leave_drafts_and_their_number_is_limited(dashboard, monkeypatch):
    monkeypatch.setattr("server.web.drafts.MAX_DRAFTS", 2)
    form = open_form(dashboard.browser, "/admin/projects", "/admin/projects")
    dashboard.end_session()
    foreign = dashboard.browser.post(form.action, data=form.fields, headers=HTML | {"origin": "https://example.org"})
    assert (foreign.status_code, count(dashboard, FormDraft)) == (401, 0)
    for name in ("first", "second", "third"):
        assert target_of(form.filled(name=name).send(dashboard.browser)) == "/admin/projects"
    assert count(dashboard, FormDraft) == 2
    dashboard.sign_in()
    assert 'value="third"' in dashboard.browser.get("/admin/projects").text


def test_signing_out_twice_gives_the_same_answer(dashboard):
    form = open_form(dashboard.browser, "/runs", "/sign-out")
    assert [form.send(dashboard.browser).headers["location"] for _ in range(2)] == ["/sign-in"] * 2


def test_a_link_signs_in_one_browser_once(dashboard):
    links = SignInLinks(dashboard.actions.users)
    link = links.issue(OPERATOR)
    assert link.partition("=")[2].encode() not in stored_bytes(dashboard.control_plane)
    first, second = (dashboard.control_plane.client(None) for _ in range(2))
    for _ in range(2):
        assert f"{sign_in_links.USER}, admin" in first.get(link).text
    refusal = second.get(link)
    assert (refusal.status_code, "this link was used already" in refusal.text) == (401, True)


def test_a_link_leads_to_the_form_whose_session_had_ended(dashboard):
    form = open_form(dashboard.browser, "/admin/projects", "/admin/projects").filled(name="eyes")
    dashboard.end_session()
    form.send(dashboard.browser)
    link = SignInLinks(dashboard.actions.users).issue(OPERATOR)
    assert 'value="eyes"' in dashboard.browser.get(link, follow_redirects=True).text


@pytest.mark.parametrize("cause", ["expired", "disabled"])
def test_a_link_ends_with_its_time_and_its_user(dashboard, cause):
    link = SignInLinks(dashboard.actions.users).issue(OPERATOR)
    if cause == "disabled":
        dashboard.actions.users.disable_user(OPERATOR, sign_in_links.USER)
    else:
        with dashboard.control_plane.store.write() as session:
            session.execute(update(SignInLink).values(expires_s=SignInLink.expires_s - sign_in_links.EXPIRES_IN_S))
    assert dashboard.control_plane.client(None).get(link).status_code == 401
