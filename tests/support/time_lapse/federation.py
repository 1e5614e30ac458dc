"""A real centre and three sites on movable clocks, which are set up and operated with the manual's commands."""

import json
import re
import shlex
import shutil
import ssl
import subprocess
import sys
import time
import tomllib
from urllib.parse import urlsplit

import httpx
import tomli_w
from cryptography import x509

from fl.journal import events
from fl.journal.event_log import load_state, read
from fl.system.network import ports
from server.client import Client
from server.home import Home
from tests.support import post
from tests.support.time_lapse import handshakes
from tests.support.time_lapse.clock import DAY_S, FIRST_OFFSET_S, Clock, move

SITES = ("berlin", "lyon", "oslo")
WAIT_S = 240
SECURE_RUN = {
    "run": {"rounds": 1, "seed": 1},
    "task": {"name": "tabular", "target": "ill", "classes": ["no", "yes"], "columns": ["a", "b"], "hidden": [4]},
    "evaluation": {"sites_every": 0},
    "secagg": {},
}
X509_V_FLAG_NO_CHECK_TIME = 0x200000
PERMANENT = re.compile(r"server gateway|server\.control_plane|edge\.link")
"""The supervised processes that standby never stops."""


def certificate(path):
    """Return the first certificate of a file."""
    return x509.load_pem_x509_certificate(path.read_bytes())


class Federation:
    """The centre, berlin and lyon share one clock; oslo has its own. The roster's signing key is not at the centre."""

    def __init__(self, folder, stack, init_options=""):
        self.folder = folder
        self.home = Home(folder / "centre")
        self.clock = Clock(folder / "clock")
        stack.callback(self.clock.close)
        self.oslo_clock = Clock(folder / "oslo-clock")
        stack.callback(self.oslo_clock.close)
        self.webhook = stack.enter_context(post.Webhook())
        self.gateway = f"127.0.0.1:{ports.free_port()}"
        self.steps = 0
        self.secure_runs = 0
        self._supervisors = {}
        self._pids = {}
        self._client = None
        stack.callback(self._close)
        self._init(init_options)
        self.switch_on("centre")
        self.wait((self.home.path / "control.json").exists, "the centre's start")
        self.copy_authorities()
        for site in SITES:
            self.enrol(site, f"fl server site invite {site}")
            self._add_data(site)
            self.switch_on(site)
        self.sign_roster()
        self.settle()

    # ---- what people do ----

    def fl(self, command, home="centre"):
        """Run a command on the moved clock, and return its output."""
        process = self._start(command, home, subprocess.PIPE)
        output, _ = process.communicate(timeout=WAIT_S)
        assert process.returncode == 0, output
        return output

    def enrol(self, site, invite_command):
        """Invite a site, join with the token, and approve the fingerprint that the owner reads out."""
        token = f"{site}-{self.steps}.token"
        self.fl(f"{invite_command} --out {token}")
        log = self.folder / f"{token}.log"
        with log.open("w") as output, self._start(f"fl site join @{token} --policy open", site, output) as joining:
            try:
                approval = self.wait(lambda: re.search("fl server site approve .*", log.read_text()), "the request")
                self.fl(approval[0])
                assert joining.wait(WAIT_S) == 0, log.read_text()
            finally:
                joining.kill()

    def sign_roster(self):
        """Sign the centre's draft with the offline key, and install it."""
        shutil.copy(self.home.secagg / "draft.roster", self.folder)
        self.fl("fl server roster sign-file --roster draft.roster", home=None)
        self.fl("fl server roster install draft.roster")

    def copy_authorities(self):
        """Give the API's client a copy of the centre's CAs."""
        copy = shutil.copy(self.home.control / "authorities.pem", self.folder)
        context = ssl.create_default_context(cafile=copy)
        context.verify_flags |= X509_V_FLAG_NO_CHECK_TIME  # pytest has the real date; ``api_handshake`` checks it
        control = json.loads((self.home.path / "control.json").read_text())
        if self._client:
            self._client.close()
        self._client = Client(control["url"], control["token"], transport=httpx.HTTPTransport(verify=context))

    def switch_on(self, name):
        """Start the centre or a site."""
        with (self.folder / f"{name}.log").open("a") as log:
            self._supervisors[name] = self._start("fl server up" if name == "centre" else "fl site run", name, log)

    def switch_off(self, name):
        """Stop the centre or a site."""
        self._pids.pop(name, None)
        process = self._supervisors.pop(name)
        process.terminate()
        try:
            process.wait(WAIT_S)
        finally:
            process.kill()

    def run_securely(self):
        """Train one secure round, which needs all three sites."""
        name = self._client.start_run(config=SECURE_RUN)
        self.wait(lambda: self._client.run(name).row.state in ("completed", "failed"), "the secure run")
        journal = self.home.runs / name
        assert load_state(journal).status == "completed", load_state(journal).ended
        happened = [record.event for record in read(journal)]
        failures = [event for event in happened if isinstance(event, events.ReplyFailed)]
        assert not failures, failures
        (landed,) = (event for event in happened if isinstance(event, events.SumLanded))
        assert (landed.attempt, tuple(landed.survivors)) == (1, SITES), landed
        self.secure_runs += 1

    # ---- time ----

    @property
    def day(self):
        """The centre's age in days."""
        return (self.clock.offset_s - FIRST_OFFSET_S) // DAY_S

    def step(self, days):
        """Move all clocks, and wait for what is due. Every tenth step has a secure run."""
        move([self.clock, self.oslo_clock], days * DAY_S)
        self.steps += 1
        self.settle()
        if self.steps % 10 == 0:
            self.run_securely()

    def settle(self):
        """Wait until no renewal is due and the running sites are ready, and check that nothing has restarted."""
        sites = [site for site in SITES if site in self._supervisors]
        for path in (self.home.gateway / "server.crt", self.home.control / "server.crt", *map(self.chain, sites)):
            self.wait(lambda path=path: self._is_fresh(path), f"the renewal of {path}")
        for site in sites:
            self.wait(lambda site=site: self._is_ready(site), f"the connection of {site}")
        self.wait(lambda: self.api_handshake() == "accepted", "a handshake with the API")
        self.check_no_restart()

    def wait(self, condition, what):
        """Wait for a condition, and return its value."""
        began = time.monotonic()
        while not (value := condition()):
            is_running = all(process.poll() is None for process in self._supervisors.values())
            assert is_running, f"day {self.day}: a supervisor has exited\n{self._logs()}"
            assert time.monotonic() < began + WAIT_S, f"day {self.day}: {what} took too long\n{self._logs()}"
            time.sleep(0.2)
        if (took_s := time.monotonic() - began) > 3:
            print(f"day {self.day}: {what} took {took_s:.0f} s")
        return value

    # ---- observations ----

    def chain(self, site):
        """Return the path of a site's certificate."""
        return self.folder / site / "certificates" / "chain.pem"

    def site_status(self, site):
        """Return what ``fl site status`` reads."""
        path = self.folder / site / "status.json"
        return json.loads(path.read_text()) if path.exists() else {}

    def problems(self):
        """Return the problems that ``fl server status`` lists, by subject."""
        return {problem.subject: problem for problem in self._client.status().troubles}

    def notifications(self):
        """Return the type and subject of all that the webhook has received, apart from completed runs."""
        bodies = [json.loads(body) for _, body in self.webhook.heard]
        return {(body["type"], body["data"]["subject"]) for body in bodies if body["type"] != "run.ended"}

    def api_handshake(self, authorities=None, clock=None):
        """Return OpenSSL's verdict on the API's certificate."""
        port = urlsplit(self._client.url).port
        return handshakes.with_openssl(clock or self.clock, port, authorities or self.folder / "authorities.pem")

    def check_no_restart(self):
        """Compare the permanent processes with those seen first, and read the supervisors' logs for the others."""
        for name, supervisor in self._supervisors.items():
            assert supervisor.poll() is None
            crashes = re.findall(".*(?:restart|Traceback).*", (self.folder / f"{name}.log").read_text())
            assert not crashes, crashes
            argv = ["ps", "-ww", "-o", "pid=,args=", "--ppid", str(supervisor.pid)]
            children = subprocess.check_output(argv, text=True).splitlines()
            pids = {line.split()[0] for line in children if PERMANENT.search(line)}
            assert len(pids) == (2 if name == "centre" else 1), children
            assert self._pids.setdefault(name, pids) == pids, f"day {self.day}: a process of {name} was replaced"

    def _is_fresh(self, path):
        loaded = certificate(path)
        third_s = self._certificate_days * DAY_S / 3
        begins_s = loaded.not_valid_before_utc.timestamp()
        return begins_s < self.clock.now() < loaded.not_valid_after_utc.timestamp() - third_s

    def _is_ready(self, site):
        """Return whether a site has connected with its newest certificate, and was in contact after the last step."""
        log = self.folder / site / "link.log"
        if not log.exists() or "connected to" not in log.read_text().rpartition("the certificate was renewed")[2]:
            return False
        row = self._client.site(site).row
        return row.condition == "ready" and abs(row.seen_s - self.clock.now()) < WAIT_S

    def _logs(self):
        paths = [self.folder / f"{name}.log" for name in self._supervisors]
        return "\n".join(f"{path}:\n{path.read_text()[-1500:]}" for path in paths)

    # ---- setup ----

    def _init(self, options):
        key = re.search("[0-9a-f]{64}", self.fl("fl server roster init", home=None))[0]
        self.fl(f"fl server init --address {self.gateway} --listen {self.gateway} --roster-authority {key} {options}")
        config = tomllib.loads(self.home.config_file.read_text())
        config.setdefault("control", {})["listen"] = "127.0.0.1:0"
        secret = post.secret_file(self.folder, post.SECRET)
        config["notify"] = [{"webhook": {"url": self.webhook.url, "secret_file": str(secret)}}]
        self.home.config_file.write_text(tomli_w.dumps(config))
        self._certificate_days = self.home.config().enrolment.certificate_days

    def _add_data(self, site):
        data = self.folder / f"{site}-data"
        data.mkdir()
        rows = [f"{row % 7},{row / 150},{'yes' if row % 7 > 3 else 'no'}\n" for row in range(150)]
        (data / "data.csv").write_text("a,b,ill\n" + "".join(rows))
        path = self.folder / site / "site.toml"
        settings = {"data_dir": str(data), "threads": 1, "code_variables": ["FAKETIME_*"]}
        path.write_text(tomli_w.dumps(tomllib.loads(path.read_text()) | settings))

    def _start(self, command, home, output):
        argv = [sys.executable, "-m", "fl.cli", *shlex.split(command)[1:]]
        if home:
            argv += ["--home", str(self.folder / home)]
        clock = self.oslo_clock if home == "oslo" else self.clock
        streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": subprocess.STDOUT}
        return subprocess.Popen(argv, env=clock.environment | {"COLUMNS": "400"}, cwd=self.folder, text=True, **streams)

    def _close(self):
        if self._client:
            self._client.close()
        for name in sorted(self._supervisors, key=lambda name: name == "centre"):
            self.switch_off(name)
