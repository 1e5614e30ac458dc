"""A control plane with sites that report what they serve, and a clock for the rollout scheduler."""

import dataclasses
import hashlib
import json
import time

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from sqlalchemy import select, update

from fl.link.report import SiteReport
from fl.link.serving_report import ServedModel
from fl.serving import signing
from fl.serving.release import Release
from server import views
from server.actions import Actions
from server.registry import releases as registry
from server.scheduler.rollouts import Rollouts
from server.store.tables import Alias, Audit, Model, Site
from tests.support import control_planes

KEY = Ed25519PrivateKey.from_private_bytes(bytes(range(32)))
LABELS = {"berlin": {"region": "north"}, "oslo": {"region": "north"}, "lyon": {"region": "south"}}
NORTH = {"region": "north"}


class Fleet:
    """Three sites that allow ``production``, which is model 1 of three. Berlin and Oslo are in the north."""

    def __init__(self, folder):
        self.control_plane = control_planes.create(folder, access={"writes_per_minute": 1e6})
        self.store, self.home, self.now_s = self.control_plane.store, self.control_plane.actions.home, time.time()
        self.registry = self.control_plane.actions.registrar.registry
        self.registry.now = self.now
        self.actions = Actions(self.control_plane.actions.registrar, self.control_plane.live, now=self.now)
        with self.store.write() as session:
            session.add(control_planes.a_run(state="completed"))
            session.flush()
            facts = {"run": 1, "size_bytes": 1, "parameters": 1, "schema_digest": "", "created_s": 1}
            session.add_all(Model(round=number, digest=f"model-{number}", **facts) for number in (1, 2, 3))
        self.promote(1)
        for site, labels in LABELS.items():
            self.enrol(site, labels)

    def now(self):
        return self.now_s

    def promote(self, model):
        with self.store.write() as session:
            session.add(Alias(name="production", model=model, by="ada", at_s=time.time()))

    def enrol(self, site, labels=None, *, serving=True):
        with self.store.write() as session:
            session.add(control_planes.a_site(site, labels=json.dumps(labels or {})))
        if serving:
            self.report(site)

    def report(self, site, number=0, state="", **fields):
        """Send a status report through the registry, as the gateway does."""
        fields = {"project": "default", "active": number if state == "active" else 0, **fields}
        self.report_models(site, (ServedModel(alias="production", latest=number, state=state, **fields),))

    def report_models(self, site, models):
        self.registry.seen(site, SiteReport(serving=models).to_json())
        self.registry.flush()

    def wait(self, seconds, *, offline=()):
        """Advance the clock, while all other sites keep calling."""
        self.now_s += seconds
        with self.store.write() as session:
            session.execute(update(Site).where(Site.id.not_in(offline)).values(seen_s=self.now_s))

    def signed(self, content, **fields):
        """Upload an artifact, and sign it as the next release."""
        digest = hashlib.sha256(content).hexdigest()
        self.actions.releases.upload(control_planes.OPERATOR, "production", "default", digest, [content])
        release = Release(alias="production", number=self.serving().next_number, digest=digest, size_bytes=len(content))
        return signing.sign(dataclasses.replace(release, **fields), KEY)

    def release(self, model=1, **plan):
        self.promote(model)
        signed = self.signed(f"artifact {self.serving().next_number}".encode())
        return self.actions.releases.create(control_planes.OPERATOR, signed, model, **plan)

    def roll_out(self, model=1):
        """Release a model, and complete its rollout."""
        before, row = self.serving().current, self.release(model)
        for site in LABELS:
            self.report(site, row.number, "active", previous=before)
        assert self.advance().state == "completed"
        return row

    def advance(self, **options):
        """Take the due steps, each with a new scheduler as after a crash, and return the newest release."""
        for _ in range(3):
            Rollouts(self.store, self.home, now=self.now).advance(**options)
        return self.serving().releases[0]

    def serving(self):
        with self.store.read() as session:
            return views.releases.of_alias(session, "production", self.now_s, project="default")

    def assigned(self, site):
        """The version that a site is assigned, or 0, and the withdrawn versions."""
        with self.store.read() as session:
            found = registry.assignments(session, site)
        if not found:
            return 0, ()
        (assignment,) = found
        return signing.parse(assignment.release).number if assignment.release else 0, assignment.withdrawn

    def versions(self):
        return {site: self.assigned(site)[0] for site in LABELS}

    def audited(self):
        with self.store.read() as session:
            rows = session.scalars(select(Audit).where(Audit.subject == "default/production").order_by(Audit.number))
            return [views.models.audit_row(row) for row in rows]
