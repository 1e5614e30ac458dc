"""A real gateway with its store, a real link and a real model server, for the delivery of releases."""

import contextlib
import json
import shutil
import time

from edge.enrolment import identity
from edge.home import Home
from edge.link import process
from fl.link import report
from fl.serving import signing
from fl.system.network import ports
from server.flower import certificates
from server.gateway.files import Files
from server.registry.join_tokens import invite
from server.settings.gateway import GatewayConfig
from server.store.rows import find
from tests.support import control_planes, model_server, releases
from tests.support.artifacts import tabular_artifact
from tests.support.centre import RunningGateway
from tests.support.link.world import until

SITE = "clinic"


class Delivery(contextlib.ExitStack):
    """A centre and an enrolled site that allows ``production``. ``link`` runs the site's link."""

    def __init__(self, directory):

        super().__init__()
        self.directory, self.fleet = directory, releases.Fleet(directory)
        self.fleet.registry.now = time.time
        self.registrar, centre = self.fleet.control_plane.actions.registrar, self.fleet.home
        self.callback(self.registrar.close)
        self.key = releases.KEY.public_key().public_bytes_raw().hex()
        shutil.copy(centre.gateway / "authorities.pem", centre.path / "ca" / "authorities.pem")
        config = GatewayConfig(listen=(f"127.0.0.1:{ports.free_port()}",))
        no_superlink = f"127.0.0.1:{ports.free_port()}"
        superlink_ca = certificates.create(centre.path / "superlink-keys").ca
        self.gateway = RunningGateway(centre.path, self.registrar, no_superlink, superlink_ca, config)
        self.gateway.start()
        self.callback(lambda: self.gateway._thread.is_alive() and self.gateway.stop())

        self.home, status_port = Home(directory / "site"), ports.free_port()
        self.home.path.mkdir()
        token = invite(self.registrar.enrolment, SITE)
        keys = identity.prepare(token, self.home, new_keys=True)
        reply = self.registrar.join(token.certificate, identity.request_of(token, keys))
        site = {"id": SITE, "gateways": [self.gateway.address], "longest_backoff_s": 0.5}
        identity.install(reply, token, self.home, keys, {**site, "serving": {"servers": f"127.0.0.1:{status_port}"}})
        self.models = self.home.models(self.home.site())
        self.server = self.enter_context(model_server.running(models=self.models, status_port=status_port))
        self.allow()

        self.requests = []
        """The offset of each download that the gateway has started."""
        stream = Files.stream

        def record(files, path, ask, *more):
            self.requests.append(ask.offset)
            return stream(files, path, ask, *more)

        Files.stream = record
        self.callback(setattr, Files, "stream", stream)

    def allow(self, more="", *, models=("production",), keys=None, share_metrics=False):
        """Write the owner's policy."""
        values = {"models": models, "keys": keys or [self.key], "share_metrics": share_metrics}
        lines = [f"{key} = {json.dumps(value)}" for key, value in values.items()]
        staged = self.home.path / "policy.new"
        staged.write_text("\n".join(["[serving]", *lines, more]))
        staged.replace(self.home.policy)

    @contextlib.asynccontextmanager
    async def link(self):
        async with process.running(self.home, ports.free_port()) as self.status:
            yield self.status

    def release(self, *, key=None, **artifact):
        """Release a new model to all sites; return the signed release and the centre's file."""

        number = self.fleet.serving().next_number
        path = tabular_artifact(self.directory / f"{number}.onnx", bias=-3 + number / 100, **artifact)
        signed = self.fleet.signed(path.read_bytes())
        signed = signing.sign(signing.parse(signed), key) if key else signed
        self.fleet.actions.releases.create(control_planes.OPERATOR, signed, 1)
        return signed, self.fleet.home.artifact("default", signing.parse(signed).digest)

    def report(self):
        """Return the site's latest report, as the centre has stored it."""

        self.fleet.registry.flush()
        with self.fleet.store.read() as session:
            return report.from_json(find(session, SITE).report or "{}")

    def served(self):
        return next(iter(self.report().serving or ()), None)

    async def reaches(self, number, state):
        """Wait until the centre knows that a version is in a state, and return the site's report of the model."""

        with contextlib.suppress(TimeoutError):
            await until(lambda: (found := self.served()) and (found.latest, found.state) == (number, state), 40)
            return self.served()
        raise AssertionError(f"v{number} did not become {state}: {self.served()}")

    def answering(self):
        """Return the version that answers a request, or None."""

        response = self.server.http.post("/v2/models/production/infer", json=model_server.request())
        return int(response.json()["model_version"]) if response.is_success else None

    def partial_bytes(self):
        with contextlib.suppress(FileNotFoundError):
            return sum(path.stat().st_size for path in self.models.glob(".staging/*/*.part"))
        return 0
