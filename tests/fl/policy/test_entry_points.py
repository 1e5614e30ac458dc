"""Every entry point refuses the same policy files."""

import json
import types

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from flwr.app import ConfigRecord, Context, Message, RecordDict

from edge import site
from edge.enrolment import first_policy
from edge.fleet import desired_state
from edge.home import Home
from edge.runner.executors import secagg_files
from fl import cli
from fl.errors import ConfigError, InputError
from fl.flower.privacy import RECORD, TERMS, privacy_mod
from fl.flower.secagg import secagg_mod
from fl.flower.wire.messages import ensure_identity
from fl.policy import loader, reloading, signatures
from fl.policy.owner_policy import OwnerPolicy
from fl.policy.upgrade import _FIRST_POLICY as FIRST_POLICY
from fl.protocol import operations
from fl.tasks import Site, TrainingConfig
from fl.tasks.builtin.digits import Digits
from fl.worker.worker import Worker
from server.local import opt_ins
from tests.support.errors import raises_error
from tests.support.policies import OPEN, STRICT
from tests.support.policy_site import V3, PolicySite, privacy

pytestmark = pytest.mark.guarantee

KEY = Ed25519PrivateKey.generate()
EDITED = STRICT.replace("min_rows = 10", "min_rows = 50")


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
    worker = Worker(Digits(), TrainingConfig(), Site("a"), home=home.path)
    return worker.answer(operations.Ping().request(round=1, attempt=1, seed=1), None).failure is not None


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


def refuses(name, home):
    try:
        return ALL[name](home) is True
    except InputError:
        return True


@pytest.fixture
def verdicts(tmp_path):
    def verdict(name, text):
        home = Home(tmp_path / name)
        home.path.mkdir()
        home.policy.write_bytes(text if isinstance(text, bytes) else text.encode())
        return "refuses" if refuses(name, home) else "accepts"

    return lambda text: {name: verdict(name, text) for name in ALL}


@pytest.mark.parametrize("text", [STRICT, OPEN, FIRST_POLICY, "# anything"], ids=["strict", "open", "first", "comment"])
def test_every_entry_point_accepts_a_valid_file(verdicts, text):
    assert verdicts(text) == dict.fromkeys(ALL, "accepts")


@pytest.mark.parametrize(("encoding", "verdict"), [("utf-16", "accepts"), ("latin-1", "refuses")])
def test_every_entry_point_reads_the_same_encodings(verdicts, encoding, verdict):
    assert verdicts(f"{V3}# Zürich".encode(encoding)) == dict.fromkeys(ALL, verdict)


TRUNCATED = {
    "strict": STRICT.partition("[data]")[0],
    "before the version": STRICT.partition("version")[0],
    "edited on Windows": "\ufeff" + EDITED.partition("[privacy]")[0].replace("\n", "\r\n"),
    "first": FIRST_POLICY.partition("[data]")[0],
    "within a header": FIRST_POLICY.partition("data]")[0],
    "blank": "[apps]\n",
    "empty": "",
}


@pytest.mark.parametrize("name", TRUNCATED)
def test_every_entry_point_refuses_a_truncated_file(verdicts, name):
    assert verdicts(TRUNCATED[name]) == dict.fromkeys(ALL, "refuses")


@pytest.mark.parametrize(
    "text",
    [
        "version = 9",
        V3 + "data.min_row = 5",
        V3 + "secag.required = true",
        V3 + '"apps.x" = 1',
        V3 + "limits.mib_per_day = -1",
        V3 + "vote.accuracy = 'high'",
        V3 + "secagg.privacy_required = true\nprivacy.allow_unprotected = true",
        "data.min_cell = 9",
        "privacy.allow_unprotected = true",
        "data.model_dirs = []",
        "apps.builtin = false",
        "[apps]\nversion = 2",
    ],
)
def test_every_entry_point_refuses_a_fault_in_any_table(verdicts, text):
    assert verdicts(text) == dict.fromkeys(ALL, "refuses")


@pytest.mark.parametrize("text", [STRICT, OPEN, "version = 2", "[data]\nmin_rows = 50", FIRST_POLICY], ids=range(5))
@pytest.mark.parametrize("reader", ["runner", "link", *IN_TASK])
def test_a_site_that_has_lost_any_file_refuses_all_work(tmp_path, reader, text):
    home = Home(tmp_path)
    assert not refuses(reader, home)
    home.policy.write_text(text)
    assert not refuses(reader, home)
    home.policy.unlink()
    assert all(refuses(name, home) for name in ("runner", "link", *IN_TASK))
    home.policy.write_text(text)
    assert not refuses(reader, home)


def test_a_file_that_was_lost_before_the_upgrade_stays_lost(tmp_path):
    (tmp_path / ".had-policy-v2").touch()
    with raises_error(ConfigError, "policy_missing"):
        reloading.current(tmp_path / "policy.toml")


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
    with raises_error(InputError, "policy_truncated" if in_pod else "policy_signature"):
        read(text, EDITED)
    assert read("", "").apps.allow == ()


@pytest.mark.parametrize("private", [None, privacy()], ids=["plain", "private"])
def test_the_pipeline_decodes_a_request_once(tmp_path, monkeypatch, private):
    train, decoded, construct = operations.Train(), [], operations.Train.__init__
    monkeypatch.setattr(operations.Train, "__init__", lambda self, **keys: decoded.append(construct(self, **keys)))
    assert PolicySite(tmp_path, V3).ask(train, private=private).failure is None
    assert len(decoded) == 1
