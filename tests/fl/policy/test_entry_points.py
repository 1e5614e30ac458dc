"""Every entry point finds the same faults in a policy file. One that used to accept a fault warns about it."""

import json
import types

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from flwr.app import ConfigRecord, Context, Message, RecordDict

from edge import site
from edge.enrolment import first_policy
from edge.fleet import desired_state
from edge.home import Home
from edge.runner.pods import secagg_files
from fl import cli
from fl.errors import ConfigError, InputError
from fl.flower.privacy import RECORD, TERMS, privacy_mod
from fl.flower.secagg import secagg_mod
from fl.flower.wire.messages import ensure_identity
from fl.policy import _tolerance, loader, reloading, signatures
from fl.policy.owner_policy import OwnerPolicy
from fl.policy.templates import FIRST_POLICY, SAFE_POLICY
from fl.protocol import operations
from fl.queries import Vote
from server.local import opt_ins
from tests.support.errors import raises_error
from tests.support.policy_site import V2, PolicySite, privacy

pytestmark = pytest.mark.guarantee

KEY = Ed25519PrivateKey.generate()
EDITED = SAFE_POLICY.replace("min_rows = 10", "min_rows = 50")


def through(mod, home):
    """Send a message through a mod on a plain SuperNode, and return whether it failed."""
    ensure_identity()
    stage = {"round": 1, "attempt": 1, "stage": "forget", "payload": b""}
    stage |= {TERMS: json.dumps(privacy(protects="site"))} if mod is privacy_mod else {}
    config = {"site": "a", "secagg-dir": str(home.path)}
    context = Context(run_id=9, node_id=1, node_config=config, state=RecordDict(), run_config={})
    message = Message(RecordDict({RECORD: ConfigRecord(stage)}), 1, "train")
    return "task_failed" in str(mod(message, context, None).content)


def pipeline(home):
    return PolicySite(home.path, rows=3, state=home.path).ask(operations.Ping()).failure is not None


# Each refuses by raising, or by returning True.
AT_SITE = {
    "runner": lambda home: reloading.current(home.policy),
    "link": lambda home: reloading.PolicyFile(home.policy).check(),
    "check": lambda home: cli.run(["site", "policy", "check", "--home", str(home.path)]) != 0,
    "join": lambda home: first_policy.read(str(home.policy), Home(home.path / "new")),
    "sign": lambda home: loader.sign(home.policy, KEY),
}
IN_TASK = {
    "pipeline": pipeline,
    "secagg_mod": lambda home: through(secagg_mod, home),
    "privacy_mod": lambda home: through(privacy_mod, home),
}
ALL = (
    AT_SITE
    | IN_TASK
    | {"fleet": lambda home: desired_state._policy(types.SimpleNamespace(id="a", policy=home.policy))}
    | {"up": lambda home: opt_ins.allow_serving(home.policy, ["ab" * 32], ["production"])}
)


@pytest.fixture
def verdicts(tmp_path, caplog):
    def verdict(name, text):
        home = Home(tmp_path / name)
        home.path.mkdir()
        home.policy.write_bytes(text if isinstance(text, bytes) else text.encode())
        caplog.clear()
        try:
            if ALL[name](home) is True:
                return "refuses"
        except InputError:
            return "refuses"
        return "warns" if any(record.name == _tolerance.log.name for record in caplog.records) else "accepts"

    return lambda text: {name: verdict(name, text) for name in ALL}


@pytest.mark.parametrize("text", [SAFE_POLICY, FIRST_POLICY, "# anything"], ids=["safe", "first", "comment"])
def test_every_entry_point_accepts_a_valid_file(verdicts, text):
    assert verdicts(text) == dict.fromkeys(ALL, "accepts")


@pytest.mark.parametrize(("encoding", "verdict"), [("utf-16", "accepts"), ("latin-1", "refuses")])
def test_every_entry_point_reads_the_same_encodings(verdicts, encoding, verdict):
    assert verdicts(f"{V2}# Zürich".encode(encoding)) == dict.fromkeys(ALL, verdict)


TRUNCATED = {
    "safe": SAFE_POLICY.partition("[data]")[0],
    "before the version": SAFE_POLICY.partition("version")[0],
    "edited on Windows": "\ufeff" + EDITED.partition("[privacy]")[0].replace("\n", "\r\n"),
    "first": FIRST_POLICY.partition("[data]")[0],
    "within a header": FIRST_POLICY.partition("data]")[0],
    "blank": "[apps]\n",
    "empty": "",
}


@pytest.mark.parametrize("name", TRUNCATED)
def test_every_entry_point_refuses_a_truncated_file(verdicts, name):
    deliberate = {"sign": "warns"} if name in ("blank", "empty") else {}
    assert verdicts(TRUNCATED[name]) == dict.fromkeys(ALL, "refuses") | deliberate


@pytest.mark.parametrize(
    ("text", "lenient"),
    [
        ("version = 9", []),
        (V2 + "data.min_row = 5", []),
        (V2 + "secag.required = true", []),
        (V2 + '"apps.x" = 1', []),
        (V2 + "limits.mib_per_day = -1", IN_TASK),
        (V2 + "vote.accuracy = 'high'", IN_TASK),
        (V2 + "secagg.privacy_required = true\nprivacy.allow_unprotected = true", [*AT_SITE, "fleet"]),
        ("data.min_cell = 9", []),
        ("privacy.allow_unprotected = true", IN_TASK),
        ("data.model_dirs = []", IN_TASK),
        ("apps.builtin = false", IN_TASK),
        ("[apps]\nversion = 2", IN_TASK),
    ],
)
def test_another_fault_is_a_warning_only_where_the_work_is_safe_despite_it(verdicts, text, lenient):
    assert verdicts(text) == dict.fromkeys(ALL, "refuses") | dict.fromkeys([*lenient, "up"], "warns")


def test_a_tolerated_fault_disables_no_other_restriction(tmp_path):
    owner = PolicySite(tmp_path, "hours.wrk = []\nvote.accuracy = 'high'\nsecagg.min_cohort = 9")
    assert "secagg.min_cohort" in owner.ask(operations.Train()).failure.reason
    assert owner.ask(operations.RunQuery(query=Vote(model="a").to_options())).failure.reason == loader.UNUSABLE
    tables = {"secagg": {"privacy_required": True, "min_site": 5}}
    assert loader.Policy.from_tables(tables, tolerates=_tolerance.outside("privacy")).with_aliases().privacy.required


@pytest.mark.parametrize("in_pod", [False, True])
def test_a_valid_signature_shows_a_task_that_a_short_file_is_complete(tmp_path, in_pod):
    home, text = Home(tmp_path / "site"), EDITED.partition("[privacy]")[0]
    site.prepare(home)
    (home.path / signatures.PINNED).write_text(KEY.public_key().public_bytes_raw().hex())

    def read(written, signed):
        home.policy.write_text(written)
        signatures.signature_path(home.policy).write_text(signatures.signature(signed.encode(), KEY))
        secagg_files.pack(home.secagg, tmp_path / "files")
        secagg_files.unpack(tmp_path / "files", tmp_path / "pod")
        return OwnerPolicy.read(tmp_path / "pod" if in_pod else home.secagg)

    assert read(text, text).data.min_rows == reloading.current(home.policy).data.min_rows == 50
    with raises_error(ConfigError, "policy_truncated"):
        read(text, EDITED)
    with raises_error(ConfigError, "policy_empty"):
        read("", "")


@pytest.mark.parametrize("private", [None, privacy()], ids=["plain", "private"])
def test_the_pipeline_decodes_a_request_once(tmp_path, monkeypatch, private):
    train, decoded, construct = operations.Train(), [], operations.Train.__init__
    monkeypatch.setattr(operations.Train, "__init__", lambda self, **keys: decoded.append(construct(self, **keys)))
    assert PolicySite(tmp_path, V2).ask(train, private=private).failure is None
    assert len(decoded) == 1
