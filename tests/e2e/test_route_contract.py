"""The conformance suite: an unmodified Flower app observes the same behaviour on every Grid.

``apps/contract`` runs on plain Flower, as the reference, in the simulator, and on a federation. There,
``queued`` gets all layers of the Grid; ``uploaded`` is also confined; ``bystander`` is submitted to SuperLink and only
shares the sites. Each expectation that depends on the Grid is a difference that ``docs/design/flower-apps.md`` lists.
"""

import json
import types
from pathlib import Path

import pytest
from flwr.common.constant import SUPERLINK_NODE_ID, ErrorCode
from flwr.server.superlink.linkstate.utils import MESSAGE_UNAVAILABLE_ERROR_REASON

from server.client import Client
from server.flower import fab
from simulations.app import simulate_app
from tests.support.plain_flower import run_on_flower
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes
from tests.support.routes import SuperLinkMessages
from tests.support.uploads import needs_confinement

pytestmark = pytest.mark.federation

APP = Path(__file__).parent / "apps" / "contract"
SITES = ("site-1", "site-2")
SITE_OF = {"queued": "site-1", "bystander": "site-2", "uploaded": "site-2"}
GRIDS = [
    pytest.param("flower-flower", marks=pytest.mark.extended),
    "simulator-simulated",
    "direct-queued",
    pytest.param("direct-uploaded", marks=needs_confinement),
]
"""The fixture that runs the app, and the run's label."""
UNAVAILABLE = {"code": ErrorCode.MESSAGE_UNAVAILABLE, "reason": MESSAGE_UNAVAILABLE_ERROR_REASON}


def config_of(label, folder, labels=(), skip=""):
    site = SITE_OF.get(label, SITES[0])
    return {"folder": str(folder), "label": label, "labels": " ".join(labels), "site": site, "skip": skip}


def result_of(config, folder):
    label = config["label"]
    observed = json.loads((folder / f"{label}.json").read_text())
    executed = (folder / f"{label}.executed").read_text().splitlines()
    return types.SimpleNamespace(label=label, config=config, observed=observed, executed=executed)


def deploy(tmp_path_factory, *, uploads=False):
    centre = RealCentre(tmp_path_factory.mktemp("contract"), sites=0, confines=False)
    folder, labels = tmp_path_factory.mktemp("out"), ("queued", "bystander")
    configs = {label: config_of(label, folder, labels) for label in labels}

    def complete(client, name):
        centre.wait(lambda: client.run(name).row.state in ("completed", "failed"), "the run", timeout_s=800)
        assert client.run(name).row.state == "completed", client.log(name).text

    try:
        for site in SITES:
            centre.start_site(site, node_config={"ward": f"ward of {site}"}, preload_at="first-task")
        centre.wait(lambda: online_nodes(centre.home) == set(SITES), "the sites")
        counter = SuperLinkMessages(centre.home)
        with centre.client() as client, centre.home.connect() as control:
            name = client.start_app(APP, configs["queued"])
            run_id = control.start_run(fab.from_directory(APP), configs["bystander"])
            centre.wait(lambda: control.run(run_id).is_finished, "the bystander", timeout_s=800)
            complete(client, name)
            runs = {label: result_of(config, folder) for label, config in configs.items()}
            if uploads:
                config = config_of("uploaded", ".")
                complete(client, name := upload(centre, client, config))
                runs["uploaded"] = result_of(config, centre.home.runs / name / "files")
        return types.SimpleNamespace(runs=runs, through_superlink=counter.take())
    finally:
        centre.end()


def upload(centre, admin, config):
    admin.add_user("bob", "operator", ["xray"])
    admin.set_permission("bob", "submit-code", is_granted=True)
    ca = centre.home.path / json.loads((centre.home.path / "control.json").read_text())["ca"]
    with Client(admin.url, token=admin.add_token("bob", "laptop", 1).secret, ca=ca) as bob:
        return bob.start_app(APP, config, project="xray")


@pytest.fixture(scope="module")
def flower(tmp_path_factory):
    folder = tmp_path_factory.mktemp("flower")
    config = config_of("flower", folder, skip="exit crash none sizes")  # each of them takes Flower very long
    run_on_flower(APP, config, ['ward="east"'] * 2, folder)
    return types.SimpleNamespace(runs={"flower": result_of(config, folder)})


@pytest.fixture(scope="module")
def simulator(tmp_path_factory):
    folder = tmp_path_factory.mktemp("simulator")
    config = config_of("simulated", folder)
    simulate_app(APP, sites=2, workers=2, run_config=config, node_config={"ward": "east"}, journal=folder / "journal")
    return types.SimpleNamespace(runs={"simulated": result_of(config, folder)})


@pytest.fixture(scope="module")
def direct(tmp_path_factory):
    return deploy(tmp_path_factory, uploads=not needs_confinement.args[0])


@pytest.fixture(params=GRIDS)
def run(request):
    fixture, label = request.param.split("-")
    return request.getfixturevalue(fixture).runs[label]


@pytest.fixture
def label(run):
    return run.label


@pytest.fixture
def observed(run):
    def of(check):
        found = run.observed[check]
        assert "exception" not in found, found["exception"]
        return found

    return of


@pytest.fixture
def executed(run):
    """The words of the messages that the ClientApp executed, in order."""
    return run.executed


def test_no_message_passes_through_superlink(direct):
    assert direct.through_superlink == {}


@pytest.mark.parametrize("fixture", [pytest.param("flower", marks=pytest.mark.extended), "simulator", "direct"])
def test_each_run_has_its_own_state_at_each_site(request, fixture):
    for label, run in request.getfixturevalue(fixture).runs.items():
        expected = {site: {"words": [f"{label} {site} {n}" for n in (0, 1)]} for site in SITES}
        assert run.observed["interleaved"] == expected


def test_arrays_stay_in_the_state_until_the_app_removes_them(observed):
    found = observed("arrays_in_state")
    assert found["returned"] == [[], found["sent"], []]


def test_the_client_app_gets_the_run_config_and_the_node_config(run, label, observed):
    found, site = observed("metadata"), run.config["site"]
    at_site = found["at_site"]
    assert (at_site["run_id"], at_site["node_id"]) == (found["run_id"], found["node_id"])
    assert at_site["run_config"] == {**run.config, "rate": 0.25, "nested.flag": True}
    if label not in SITE_OF:
        partition = {"partition-id": 0, "num-partitions": 2} if label == "simulated" else {}
        assert at_site["node_config"] == {"ward": "east", **partition}
        return
    paths = {key: Path(at_site["node_config"][key]) for key in ("data-dir", "secagg-dir")}
    assert [path.parts[-2:] for path in paths.values()] == [(site, "data"), ("task", "secagg")]  # a copy
    assert site in paths["secagg-dir"].parts
    rest = {key: value for key, value in at_site["node_config"].items() if key not in (*paths, "run-name")}
    assert rest == {"site": site, "ward": f"ward of {site}", "partition-id": 0, "num-partitions": 1}
    assert "run-name" in at_site["node_config"]


def test_metadata_reaches_the_site_and_the_reply_refers_to_its_message(observed):
    found = observed("metadata")
    sent, at_site, reply = found["sent"], found["at_site"]["metadata"], found["reply"]
    common = {"run_id": found["run_id"], "group_id": "group 7", "message_type": "query.inspect"}
    assert sent == {
        **common,
        "message_id": found["id"],
        "src_node_id": SUPERLINK_NODE_ID,
        "dst_node_id": found["node_id"],
        "reply_to_message_id": "",
        "created_at": sent["created_at"],
        "ttl": 600.0,
    }
    assert at_site == sent
    assert found["id"] == found["object_id"]
    assert reply == {
        **common,
        "message_id": reply["message_id"],
        "src_node_id": found["node_id"],
        "dst_node_id": SUPERLINK_NODE_ID,
        "reply_to_message_id": found["id"],
        "created_at": reply["created_at"],
        "ttl": pytest.approx(sent["created_at"] + 600.0 - reply["created_at"], abs=0.01),
    }
    assert len(reply["message_id"]) == len(at_site["message_id"]) == 64
    assert reply["message_id"] != at_site["message_id"]


def test_the_message_type_and_action_select_the_function(observed):
    found = dict(observed("types"))
    assert found.pop("train.unknown")["code"] == ErrorCode.CLIENT_APP_RAISED_EXCEPTION
    handlers = {kind: f"{kind}.default" for kind in ("train", "evaluate", "query")}
    assert {kind: facts["handler"] for kind, facts in found.items()} == {
        **handlers,
        "evaluate.fairness": "evaluate.fairness",
    }


def test_mods_wrap_the_function_in_order_and_may_change_or_replace_its_reply(observed):
    found, mods = observed("mods"), ["outer", "inner", "function"]
    assert found["calls"] == ["server", *(f"enter {mod}" for mod in mods), *(f"leave {mod}" for mod in mods[::-1])]
    assert found["clipped"] == pytest.approx([1 + 3 / 5, 1 + 4 / 5])  # the update (3, 4), clipped to norm 1
    assert found["blocked"] == {"code": ErrorCode.MOD_FAILED_PRECONDITION, "reason": "blocked by a mod"}


def test_an_exception_is_an_error_reply_and_keeps_its_state_change(label, observed):
    found = observed("errors")
    assert found["raise"]["code"] == ErrorCode.CLIENT_APP_RAISED_EXCEPTION
    assert found["raise"]["reason"].startswith("ValueError: see the site's log") == (label != "flower")
    assert ("patient" in found["raise"]["reason"]) == (label == "flower")
    assert found["error"] == {"code": 42, "reason": "the app's own reason"}
    assert found["succeed"]["words"][2:4] == ["raise", "error"]


@pytest.mark.parametrize("run", GRIDS[1:], indirect=True)
def test_each_failure_of_the_app_is_an_error_reply_and_only_a_crash_loses_its_state_change(label, observed):
    found, raised, crashed = observed("errors"), ErrorCode.CLIENT_APP_RAISED_EXCEPTION, ErrorCode.CLIENT_APP_CRASHED
    assert [found[way]["code"] for way in ("crash", "exit", "none")] == [crashed, crashed, raised]
    assert found["succeed"]["words"][2:] == ["raise", "error", "exit", "none", "succeed"]
    if label != "simulated":
        assert "killed by SIGKILL" in found["crash"]["reason"]
        assert found["exit"]["reason"] == "the app exited: sys.exit(3)"
        assert found["none"]["reason"] == "the app returned a NoneType, not a Message"


def test_content_of_every_type_and_size_returns_unchanged(label, observed):
    found = observed("records") | ({} if label == "flower" else observed("sizes"))
    assert len(found) == (4 if label == "flower" else 11)
    assert {case: it["returned"] for case, it in found.items()} == {case: it["sent"] for case, it in found.items()}


def test_messages_may_share_their_content(observed):
    found = observed("shared_content")
    assert found["returned"] == [found["sent"]] * 3


def test_pushing_does_not_wait_and_a_node_executes_its_messages_in_order(observed):
    words = ["first", "second", "third"]
    assert observed("queue") == {"early": 0, "words": words, "rest": words[:2], "distinct ids": 3}


def test_a_reply_is_returned_once(observed):
    missing = [UNAVAILABLE]
    assert observed("unknown_ids") == {"pulled": missing, "unknown": missing, "empty": missing, "none": []}


def test_a_message_that_is_sent_again_after_its_reply_is_executed_again(observed):
    assert observed("sent_again") == [[], ["stored"]]


def test_a_message_to_an_unknown_node_does_not_affect_the_others(observed):
    assert observed("unknown_node") == {"accepted": [False, True], "other": {"handler": "query.default"}}


def test_a_refused_message_is_not_awaited_and_an_invalid_one_raises(label, observed):
    replies = [UNAVAILABLE] if label == "flower" else []
    assert observed("refused") == {"unknown node": replies, "negative TTL": "ValueError"}


def test_a_timeout_returns_without_the_reply_and_does_not_cancel_the_message(observed):
    assert observed("send_and_receive") == {
        "reply": {"handler": "train.default"},
        "nothing": [],
        "late": 0,
        "words": ["straggler", "after the timeout"],
    }


def test_a_message_that_expires_while_running_or_queued_is_unavailable_and_the_node_continues(observed, executed):
    assert observed("ttl") == {"replies": [UNAVAILABLE] * 2, "last word": "after the expiry"}
    assert "expires in the queue" not in executed


def test_no_message_is_executed_twice(label, executed):
    retries = 2 if label == "simulated" else 0  # of the message that kills its worker
    assert len(executed) - retries == len(set(executed)) >= (14 if label == "flower" else 17)
