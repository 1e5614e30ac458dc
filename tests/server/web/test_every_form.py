"""Every form of the dashboard does what its page showed, once."""

import dataclasses
import time

import pytest
from sqlalchemy import select, update

from server import web
from server.actions.device_logins import TOKEN_NAME, TOKEN_PREFIX, DeviceLogins
from server.store.tables import Audit, Model, WebSession
from tests.support import control_planes, executions, form_contract, members
from tests.support.control_planes import OPERATOR
from tests.support.form_contract import Case
from tests.support.releases import NORTH, Fleet

DIGITS = '\n# <b>é</b> & </textarea>\nsecagg = false\n[task]\nname = "digits"\n'
PIPELINES = "/pipelines/default"
REASON = {"reason": 'it said "<no>"'}


class Dashboard:
    """A centre at which every form is offered to the admin Ada. See ``form_contract.Application``."""

    def __init__(self, folder):
        fleet = Fleet(folder)
        self.control_plane = fleet.control_plane
        self.actions = self.control_plane.actions
        web.install(self.control_plane.app)
        control_planes.share_routes(self.control_plane.app)
        self._add_users()
        self._add_runs_and_models(fleet)
        self._add_sites()
        self._add_pipelines()
        self.browser = self.control_plane.client(None, follow_redirects=False)
        self.sign_in()

    def changes(self):
        with self.control_plane.store.read() as session:
            actions = select(Audit.action).where(Audit.via == "web", ~Audit.action.startswith("session."))
            return list(session.scalars(actions.order_by(Audit.number)))

    def end_session(self):
        with self.control_plane.store.write() as session:
            session.execute(update(WebSession).values(expires_s=time.time() - 1))

    def sign_in(self):
        assert self.browser.post("/sign-in", data={"token": self.token}).status_code == 303

    def _add_users(self):
        users = self.actions.users
        users.add_user(OPERATOR, "ada", "admin")
        users.add_user(OPERATOR, "bob", "operator", ["xray", "mri"])
        users.add_user(OPERATOR, "cy", "viewer", ["mri"])
        users.add_user(OPERATOR, "gone")
        users.disable_user(OPERATOR, "gone")
        users.add_token(OPERATOR, "bob")
        users.add_token(OPERATOR, "ada", TOKEN_NAME, prefix=TOKEN_PREFIX)
        self.token = users.add_token(OPERATOR, "ada").secret
        _, self.login_code = DeviceLogins(users).start("192.0.2.1")
        self.actions.projects.update(OPERATOR, "mri", is_archived=True)

    def _add_runs_and_models(self, fleet):
        fleet.release(2, canary=NORTH, soak_s=3600)
        with self.control_plane.store.write() as session:
            for state in ("running", "paused", "completed"):
                session.add(control_planes.a_run(state, state=state))
            session.flush()
            session.add(Model(run=1, round=4, digest="d", size_bytes=1, parameters=1, schema_digest="", created_s=1))
        fleet.home.models.mkdir(exist_ok=True)
        (fleet.home.models / "3.safetensors").write_bytes(b"arrays")

    def _add_sites(self):
        self.actions.sites.invite(OPERATOR, "invited")
        self.actions.sites.quarantine(OPERATOR, "lyon", "a test")
        registrar = self.actions.registrar
        registrar.enrolment = dataclasses.replace(registrar.enrolment, approval="manual")
        members.ask(registrar, self.actions.sites.invite(OPERATOR, "asking"), members.make_keys())
        self.fingerprint = self.control_plane.client().get("/api/v1/sites/asking").json()["fingerprint"]

    def _add_pipelines(self):
        for name in ("idle", "busy", "suspended"):
            executions.apply(self.control_plane, name)
        self.actions.pipelines.trigger(OPERATOR, "busy")
        self.actions.pipelines.suspend(OPERATOR, "suspended")


CASES = [
    Case("/sites/asking", "/sites/asking/approve", "site.approve", {"fingerprint": "FINGERPRINT"}),
    Case("/sites/asking", "/sites/asking/refuse", "site.refuse", REASON),
    Case("/sites/oslo", "/sites/oslo/quarantine", "site.quarantine", REASON),
    Case("/sites/lyon", "/sites/lyon/release", "site.release"),
    Case("/sites/oslo", "/sites/oslo/revoke", "site.revoke", REASON),
    Case("/runs/new", "/runs/new", "run.start", {"file": DIGITS, "project": "xray", "tags": "a b"}, has_state=False),
    Case("/runs/running", "/runs/running/pause", "run.pause"),
    Case("/runs/running", "/runs/running/stop", "run.stop"),
    Case("/runs/paused", "/runs/paused/resume", "run.resume"),
    Case("/runs/running", "/runs/running/tags", "run.tag run.note", {"tags": "keep", "note": "one\ntwo"}),
    Case("/runs/completed/delete", "/runs/completed/delete", "run.delete"),
    Case("/models/4/delete", "/models/4/delete", "model.delete", has_state=False),
    Case("/models/3", "/models/promote", "model.promote"),
    Case("/models", "/models/roll-back", "model.rollback release.withdraw"),
    Case("/models", "/releases/continue", "release.continue"),
    Case("/models", "/releases/withdraw", "release.withdraw"),
    Case(f"{PIPELINES}/idle", f"{PIPELINES}/idle/trigger", "pipeline.trigger", {"force": "on"}),
    Case(f"{PIPELINES}/busy", f"{PIPELINES}/busy/cancel", "pipeline.cancelled"),
    Case(f"{PIPELINES}/busy/1", f"{PIPELINES}/busy/cancel", "pipeline.cancelled"),
    Case(f"{PIPELINES}/idle", f"{PIPELINES}/idle/suspend", "pipeline.suspend", REASON),
    Case(f"{PIPELINES}/suspended", f"{PIPELINES}/suspended/resume", "pipeline.resume"),
    Case("/flwr", "/flwr/revoke", "token.revoke", has_state=False),
    Case("/flwr/login?code=CODE", "/flwr/login", "login.approve", button={"decision": "approve"}, has_state=False),
    Case(
        "/admin/users",
        "/admin/users",
        "user.add token.add",
        {"name": "dee", "role": "operator", "project": ["mri", "xray"]},
        has_state=False,
    ),
    Case("/admin/users/bob", "/admin/users/bob/access", "user.role user.grant", {"project": "*", "submit_code": "1"}),
    Case("/admin/users/bob", "/admin/users/bob/token", "token.add", {"purpose": "laptop", "days": "7"}),
    Case("/admin/users/bob", "/admin/users/bob/revoke", "token.revoke", {"with_created": "1"}),
    Case("/admin/users/bob", "/admin/users/bob/disable", "user.disable"),
    Case("/admin/users/gone", "/admin/users/gone/enable", "user.enable"),
    Case("/admin/projects", "/admin/projects", "project.add", {"name": "eyes"}, has_state=False),
    Case("/admin/projects/xray", "/admin/projects/xray/describe", "project.update", {"description": "<i>Chest</i>"}),
    Case("/admin/projects/xray", "/admin/projects/xray/archive", "project.update"),
    Case("/admin/projects/mri", "/admin/projects/mri/unarchive", "project.update"),
    Case("/admin/projects/xray", "/admin/projects/xray/add", "user.role", {"user": "cy"}, has_state=False),
    Case("/admin/projects/mri", "/admin/projects/mri/remove", "user.role", hidden={"user": "bob"}, has_state=False),
    Case("/admin/invitations", "/admin/invitations/invite", "site.add", {"site": "new"}, has_state=False),
    Case("/admin/invitations", "/admin/invitations/reinvite", "site.rejoin", {"site": "oslo"}, has_state=False),
    Case("/admin/invitations", "/admin/invitations/replace", "site.rejoin"),
    Case("/admin/invitations", "/admin/invitations/withdraw", "site.withdraw"),
]


@pytest.fixture
def dashboard(tmp_path):
    made = Dashboard(tmp_path)
    yield made
    made.control_plane.store.close()


def test_every_form_has_a_case(dashboard):
    app = dashboard.control_plane.app
    apis = ("/api/", "/v1/control/")
    assert form_contract.uncovered(app, CASES, other_prefixes=apis) == set()
    assert form_contract.uncovered(app, CASES[1:], other_prefixes=apis) == {"/sites/{site}/approve"}


@pytest.mark.parametrize("case", CASES, ids=str)
def test_a_form_does_what_its_page_showed_once(dashboard, case):
    typed = {name: dashboard.fingerprint if value == "FINGERPRINT" else value for name, value in case.typed.items()}
    page = case.page.replace("CODE", dashboard.login_code)
    form_contract.check(dashboard, dataclasses.replace(case, page=page, typed=typed))
