"""Every public member and signature of the earlier releases still exists, and their adapters give the old results."""

import asyncio
import collections
import dataclasses
import subprocess
import sys
from pathlib import Path
from pkgutil import resolve_name

import numpy as np
import pandas as pd
import pytest

from fl.errors import ConfigError
from tests.support import control_planes, interfaces
from tests.support.workbooks import write_workbook

pytestmark = pytest.mark.filterwarnings("ignore:.* is deprecated in fedfleet:DeprecationWarning")


@pytest.fixture
def control_plane(tmp_path):
    control_plane = control_planes.create(tmp_path)
    yield control_plane
    control_plane.store.close()


def test_every_released_member_and_signature_is_supported(control_plane):
    """If this fails, add a line to fl/deprecated.txt."""
    record = interfaces.read(interfaces.RECORD.read_text())
    broken = [
        line for head, entries in record.items() for line in interfaces.broken(head, entries, [control_plane.actions])
    ]
    assert not broken, "\n".join(broken)


def test_the_comparison_finds_each_kind_of_break():
    breaks = {"gone", "matches", "matches()", "matches(other)", "matches(entry,more=)", "matches(entry)~", "since()"}
    breaks |= {"__init__(since=)", "matches(entry,**more)"}
    found = interfaces.broken(
        "edge.egress.export.Selection::", {*breaks, "since", "matches(entry)", "__init__(*,run=)"}
    )
    assert {line.split()[1] for line in found} == breaks
    assert interfaces.broken("edge.egress.export:", {"parse_time(option,text)"})


def test_current_calls_load_no_adapter():
    program = (
        "import sys, edge.fleet.tools, fl.journal.state, fl.queries.legacy, fl.worker.privacy;"
        "edge.fleet.tools.helm('/k'), fl.journal.state.RunState();"
        "assert not {'fl.deprecated', 'edge.deprecated'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


def test_an_old_call_warns_at_the_callers_line_and_a_wrong_call_keeps_its_error():
    helm = resolve_name("edge.fleet.tools:helm")
    with pytest.warns(DeprecationWarning, match=r"this signature of helm .*\(kubeconfig\)") as caught:
        assert helm("k3s") == helm(distro="k3s") == helm("/etc/rancher/k3s/k3s.yaml")
    assert [warning.filename for warning in caught] == [__file__] * 2
    assert helm("existing", "/k") == helm("/k")
    with pytest.raises(TypeError, match=r"^helm\(\) got an unexpected keyword"):
        helm(other=1)


NODE = ("a", 1, b"", b"", None, 1.0, 2.0, 3, 4.0, 5.0, True, False, "i")


@pytest.mark.parametrize(
    ("name", "arguments", "expected"),
    [
        ("fl.privacy.ledger:Book", ({}, {}, {}, {}, {}, 7, "c", 9), {"lines": 7, "whole_bytes": 9, "unprotected": []}),
        ("fl.privacy.ledger:Book", ({}, {}, {}, {}, {}, [], "b", 9), {"lines": 9, "began": "b"}),
        ("edge.runner.pod_failures:Trouble", ("w", True), {"words": "w", "is_lost": True, "detail": ""}),
        ("edge.runner.pod_failures:Trouble", ("w", "d"), {"is_lost": False, "detail": "d"}),
        ("edge.link.outbox:Reply", ("a", b"b", Path(), {"o"}), {"announced": "a", "body": b"b", "here": {"o"}}),
        ("edge.runner.clientapp:ReplyParcel", (b"", b"", None, "", [1]), {"pieces": [1], "file": ""}),
        ("edge.link.fleet:Mail", ("m", 1, 2, b""), {"node_id": 2, "head": b""}),
        ("server.gateway.fleet:Mail", ("m", 1, 2.5, b""), {"expires_s": 2.5, "head": b""}),
        ("server.controller.ingest:Seen", (1, 2, None, None, {3: 4}, 5.0), {"committed": {3: 4}, "created_s": 5.0}),
        ("server.gateway.nodes:Node", (*NODE, {"m": 1}), {"renew_at": 5.0, "instance": "i", "deliveries": {"m": 1}}),
        ("server.gateway.nodes:Node", (*NODE, 2, {"m": 1}), {"has_left": True, "protocol": 2, "deliveries": {"m": 1}}),
        ("fl.rounds.measure:Answers", ({}, {}, (), {"a": 1}, b"r"), {"each": {"a": 1}, "receipt": b"r"}),
    ],
)
def test_positional_fields_keep_the_meaning_that_each_release_gave_them(name, arguments, expected):
    made = resolve_name(name)(*arguments)
    assert {field: getattr(made, field) for field in expected} == expected


def test_answers_are_copied_and_compared_with_all_their_fields():
    cls = resolve_name("fl.rounds.measure:Answers")
    answers = dataclasses.replace(cls(each={"a": 1}, receipt=b"r"), ready={"a": {}})
    assert dataclasses.asdict(answers).items() >= {"each": {"a": 1}, "receipt": b"r"}.items()
    assert answers != cls(ready={"a": {}})
    assert answers.legacy_sites() == ["a"]


def test_the_twelfth_field_of_a_run_state_is_its_waits_or_its_sums():
    state, first = resolve_name("fl.rounds.state:RunState"), [None] * 11
    waits = {"a": object.__new__(resolve_name("fl.journal.events:SiteWaits"))}
    assert (state(*first, waits).waits is waits, state(*first, waits).sums) == (True, {})
    assert state(*first, {"a": []}).sums == {"a": []}


def test_the_readers_take_their_old_arguments(tmp_path):
    frame = pd.DataFrame({"a": [1.5, 2.5], "b": ["x", "y"]})
    frame.to_csv(tmp_path / "t.csv", sep=";", decimal=",", index=False)
    write_workbook(tmp_path / "t.xlsx", first=[["a", "b"], [1.5, "x"], [2.5, "y"]])
    for module, file, more in [("text", "t.csv", {"separator": ";", "words": ()}), ("workbook", "t.xlsx", {})]:
        read = resolve_name(f"fl.tasks.tables.{module}:read")
        assert read(tmp_path / file, ["a", "b"], numbers=["a"], decimal=",", **more).numbers("a").tolist() == [1.5, 2.5]
    pictures = resolve_name("fl.tasks.picture_folders:Pictures")([], [], [], passed_over=collections.Counter(pdf=2))
    assert (pictures.passed_over, pictures.others) == ({"pdf": 2}, "2 pdf")


@pytest.mark.parametrize(
    ("kind", "window", "expected"),
    [(2, (0, 1020), [0, 25, 255, 255]), (2, None, [0, 6, 64, 255]), (1, (-100, 900), [229, 204, 0, 0])],
)
def test_the_old_dicom_reader_returns_a_windowed_image(tmp_path, kind, window, expected):
    data = resolve_name("pydicom:Dataset")()
    data.SOPClassUID = "1.2.840.10008.5.1.4.1.1.7"
    data.set_pixel_data(np.array([[0, 100, 1020, 4095]], np.uint16), f"MONOCHROME{kind}", 12)
    data.save_as(tmp_path / "a.dcm", enforce_file_format=True)
    image = resolve_name("fl.tasks.dicom:read")(tmp_path / "a.dcm", window)
    assert (image.mode, np.asarray(image).tolist()) == ("L", [expected])


def test_measuring_asks_a_question_and_keeps_each_answer(tmp_path):
    from fl.aggregation.exchange import Exchange
    from fl.journal.event_log import Journal
    from fl.queries.row_count import RowCount
    from tests.support.policy_site import TASK, write_table
    from tests.support.rounds.working import measuring

    old, statistics = resolve_name("fl.rounds.measure:"), resolve_name("fl.rounds.questions.statistics:")
    data = {site: write_table(tmp_path / site, rows) for site, rows in {"a": 30, "b": 50}.items()}
    config, sites, _ = measuring(tmp_path, {"task": TASK}, data)
    with Journal.create(tmp_path / "run", config.to_dict()) as journal:
        asking, answers = old.Measuring(Exchange(journal, sites, config.round, minimum=1), config, None), old.Answers()
        asking.await_one()
        asking.find_ready(answers, "unreadable")
        question = statistics.Statistics(columns=asking.agree_on_columns(answers))
        ages = pd.concat(pd.read_csv(folder / "t.csv") for folder in data.values())["age"]
        assert question.read(asking.ask(question, answers))["columns"][0]["mean"] == pytest.approx(ages.mean())
        asking.ask(RowCount(), answers)
        assert {site: RowCount().read(each)["rows"] for site, each in answers.each.items()} == {"a": 30, "b": 50}
        asking.quorum = 3
        with pytest.raises(resolve_name("fl.errors:TooFewSitesError")):
            asking.ask(question, answers)
    assert (question.buckets, statistics.Moments.buckets) == (resolve_name("fl.rounds.questions.grid:BUCKETS"), 0)


def test_a_private_site_answers_within_its_budget_and_its_owners_policy(tmp_path):
    from fl import Site, TrainingConfig
    from fl.protocol.operations import Train
    from fl.runfile import options
    from fl.tasks import registry
    from fl.tasks.trainer.loop import initial_arrays
    from tests.support.policy_site import TASK, V2, PolicySite, privacy

    owner, task = PolicySite(tmp_path, V2 + "[privacy]\nepsilon = 6.0\n"), registry.create("tabular", options(TASK))
    arrays, cls = initial_arrays(task, 1), resolve_name("fl.rounds.private_site:PrivateSite")

    def site_for(run):
        request = Train().request(round=1, attempt=1, seed=1, cohort=3, privacy=privacy(run, 4.0))
        return cls.of(task, TrainingConfig(), Site("a", owner.data), request, owner.state), request

    site, request = site_for("a")
    site.check(request)
    reply, without_terms = (
        site.answer(request, arrays, b"", None),
        Train().request(round=1, attempt=1, seed=1, cohort=3),
    )
    np.testing.assert_equal(dict(site.in_clear(without_terms, arrays).arrays), dict(reply.arrays))
    assert site.ledger.epsilon_spent() == pytest.approx(4, abs=0.01)

    second, request = site_for("b")
    assert second.masked(request, arrays).vector_P.any()
    third, request = site_for("c")
    with pytest.raises(resolve_name("fl.privacy.ledger:BudgetSpentError")):
        third.check(request)
    (owner.state / "policy.toml").write_text("[secagg]\nrequired = true\n")
    with pytest.raises(resolve_name("fl.secagg.errors:PolicyError"), match=r"secagg\.required"):
        site.in_clear(without_terms, arrays)


def test_a_strategy_is_created_from_its_import_string():
    strategy = resolve_name("fl.flower.strategy:create")("flwr.serverapp.strategy:FedAvg", {"fraction_train": 0.5})
    assert strategy.fraction_train == 0.5


def test_a_runner_config_gives_a_command_unless_its_policy_would_be_ignored(tmp_path):
    old, usual = resolve_name("edge.runner.config:"), {"home": tmp_path, "runtime_api": "127.0.0.1:9"}
    config = old.RunnerConfig(**usual, policy=tmp_path / "policy.toml")
    assert (old.command(config), config.work) == (old.command(**usual), tmp_path / "runner")
    with pytest.warns(UserWarning, match="takes threads from"):
        old.command(old.RunnerConfig(**usual, threads=2))
    with pytest.raises(ConfigError, match="cannot use the policy"):
        old.command(old.RunnerConfig(**usual, policy=tmp_path / "other.toml"))


def test_the_model_views_find_the_state_directory(control_plane):
    views = resolve_name("server.views.model.models:")
    control_planes.fill(control_plane.store, control_plane.folder)
    with control_plane.store.read() as session:
        expected = views.models(session, control_plane.actions.home).items
        assert views.models(session, limit=50).items == expected
        assert views.model(session, str(expected[0].number)) == expected[0]


def test_a_postbox_polls_without_superlinks_database():
    from server.gateway.superlink.long_poll import GatewayConfig, Node, Polled

    async def ask(node):
        return Polled(200, node.site.encode(), True)

    async def receive():
        box = resolve_name("server.gateway.mail:Postbox")(GatewayConfig(), ask)
        task = asyncio.create_task(box.run())
        found = await box.wait(Node("a", 1, b""), 60)
        task.cancel()
        return found, box.idle_s

    assert asyncio.run(receive()) == (Polled(200, b"a", True), 2.0)
