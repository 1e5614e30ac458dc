"""An unmodified Flower app observes the same behaviour on the direct route and on the SuperLink route.

One federation per route runs ``apps/contract`` three times at once: ``queued`` goes through the centre's queue and gets
the Grid that records and resumes; ``bare`` is submitted to SuperLink and gets the route's own Grid; ``bystander`` only
shares the sites with them. The expected values are the SuperLink route's.
"""

import json
import types
from pathlib import Path

import pytest
from flwr.common.constant import SUPERLINK_NODE_ID, ErrorCode
from flwr.server.superlink.linkstate.utils import MESSAGE_UNAVAILABLE_ERROR_REASON

from server.flower import fab
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes
from tests.support.routes import ROUTES, SuperLinkMessages

pytestmark = pytest.mark.federation

APP = Path(__file__).parent / "apps" / "contract"
SITES = ("site-1", "site-2")
SITE_OF = {"queued": "site-1", "bare": "site-2", "bystander": "site-2"}
UNAVAILABLE = {"code": ErrorCode.MESSAGE_UNAVAILABLE, "reason": MESSAGE_UNAVAILABLE_ERROR_REASON}


@pytest.fixture(scope="module", params=ROUTES)
def runs(request, tmp_path_factory):
    """The observations of the three runs on one route."""
    centre, folder = (
        RealCentre(tmp_path_factory.mktemp("contract"), sites=0, route=request.param),
        tmp_path_factory.mktemp("out"),
    )

    def config(label):
        return {"folder": str(folder), "label": label, "labels": " ".join(SITE_OF), "site": SITE_OF[label]}

    try:
        for site in SITES:
            centre.start_site(site, node_config={"ward": f"ward of {site}"}, preload_at="first-task")
        centre.wait(lambda: online_nodes(centre.home) == set(SITES), "the sites")
        counter = SuperLinkMessages(centre.home)
        with centre.client() as client, centre.home.connect() as control:
            name = client.start_app(APP, config("queued"))
            ids = [control.start_run(fab.from_directory(APP), config(label)) for label in ("bare", "bystander")]
            centre.wait(lambda: all(control.run(run_id).is_finished for run_id in ids), "the runs", timeout_s=800)
            centre.wait(lambda: client.run(name).row.state in ("completed", "failed"), "the queued run")
            assert client.run(name).row.state == "completed", client.log(name).text
        through_superlink = counter.take()
    finally:
        centre.end()
    observed = {label: json.loads((folder / f"{label}.json").read_text()) for label in SITE_OF}
    return types.SimpleNamespace(
        route=request.param, folder=folder, observed=observed, config=config, through_superlink=through_superlink
    )


@pytest.fixture(params=["queued", "bare"])
def label(request):
    return request.param


@pytest.fixture
def observed(runs, label):
    def of(check):
        found = runs.observed[label][check]
        assert "exception" not in found, found["exception"]
        return found

    return of


@pytest.fixture
def executed(runs, label):
    """The words of the messages that the ClientApp executed, in order."""
    return (runs.folder / f"{label}.executed").read_text().splitlines()


def test_messages_take_the_configured_route(runs):
    if runs.route == "direct":
        assert runs.through_superlink == {}
    else:
        assert len(runs.through_superlink) == len(SITES)
        assert min(runs.through_superlink.values()) > 40


def test_each_run_has_its_own_state_at_each_site(runs):
    for label, observed in runs.observed.items():
        assert observed["interleaved"] == {site: {"words": [f"{label} {site} {n}" for n in (0, 1)]} for site in SITES}


def test_arrays_stay_in_the_state_until_the_app_removes_them(observed):
    found = observed("arrays_in_state")
    assert found["returned"] == [[], found["sent"], []]


def test_the_client_app_gets_the_run_config_and_the_node_config(runs, label, observed):
    found, site = observed("metadata"), SITE_OF[label]
    at_site = found["at_site"]
    assert (at_site["run_id"], at_site["node_id"]) == (found["run_id"], found["node_id"])
    assert at_site["run_config"] == {**runs.config(label), "rate": 0.25, "nested.flag": True}
    paths = {key: Path(at_site["node_config"][key]) for key in ("data-dir", "secagg-dir")}
    assert [path.parts[-2:] for path in paths.values()] == [(site, "data"), (site, "secagg")]
    rest = {key: value for key, value in at_site["node_config"].items() if key not in (*paths, "run-name")}
    assert rest == {"site": site, "ward": f"ward of {site}", "partition-id": 0, "num-partitions": 1}
    assert ("run-name" in at_site["node_config"]) == (label == "queued")


def test_metadata_reaches_the_site_and_the_reply_refers_to_its_message(label, observed):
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
    # A queued app's ids are those of its recording, which the site does not see.
    assert at_site == (sent if label == "bare" else {**sent, "message_id": at_site["message_id"]})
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


def test_each_failure_of_the_app_is_an_error_reply_and_only_a_crash_loses_its_state_change(observed):
    found, raised, crashed = observed("errors"), ErrorCode.CLIENT_APP_RAISED_EXCEPTION, ErrorCode.CLIENT_APP_CRASHED
    assert (found["raise"]["code"], found["crash"]["code"]) == (raised, crashed)
    assert found["raise"]["reason"].startswith("ValueError: see the site's log")
    assert "patient" not in found["raise"]["reason"]
    assert "killed by SIGKILL" in found["crash"]["reason"]
    assert found["error"] == {"code": 42, "reason": "the app's own reason"}
    assert found["exit"] == {"code": crashed, "reason": "the app exited: sys.exit(3)"}
    assert found["none"] == {"code": raised, "reason": "the app returned a NoneType, not a Message"}
    assert found["succeed"]["words"][2:] == ["raise", "error", "exit", "none", "succeed"]


@pytest.mark.parametrize(("check", "cases"), [("records", 4), ("sizes", 7)])
def test_content_of_every_type_and_size_returns_unchanged(observed, check, cases):
    found = observed(check)
    assert len(found) == cases
    assert {case: it["returned"] for case, it in found.items()} == {case: it["sent"] for case, it in found.items()}


def test_messages_may_share_their_content(observed):
    found = observed("shared_content")
    assert found["returned"] == [found["sent"]] * 3


def test_pushing_does_not_wait_and_a_node_executes_its_messages_in_order(observed):
    words = ["first", "second", "third"]
    assert observed("queue") == {"early": 0, "words": words, "rest": words[:2], "distinct ids": 3}


def test_a_reply_is_returned_once(label, observed):
    missing = [UNAVAILABLE] if label == "bare" else []  # a queued app's Grid ignores ids that it does not know
    assert observed("unknown_ids") == {"pulled": missing, "unknown": missing, "none": []}


def test_a_message_to_an_unknown_node_does_not_affect_the_others(label, observed):
    is_accepted = label == "queued"  # its Grid waits for the node, which may be reconnecting
    assert observed("unknown_node") == {"accepted": [is_accepted, True], "other": {"handler": "query.default"}}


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


def test_no_message_is_executed_twice(executed):
    assert len(executed) == len(set(executed)) >= 17
