"""The mods of a Flower app obey the owner's policy, and report each reply to the runner as the pipeline does."""

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from fl.data.access import DataAccess
from fl.errors import RunError
from fl.flower import client_app, records
from fl.flower.node import RELEASE, read_release
from fl.flower.privacy import PrivacySection, privacy_mod
from fl.flower.secagg import SecureGrid, secagg_mod
from fl.flower.wire.messages import ensure_identity
from fl.privacy.ledger import Ledger, ledger_path, ledger_paths
from fl.protocol.operations import CountClasses
from fl.secagg.errors import PolicyError
from tests.fl.flower.secagg.test_secagg_app import Sites, train
from tests.fl.flower.test_privacy_app import TASK, by_records
from tests.support.policies import OPEN
from tests.support.policy_site import V3

pytestmark = pytest.mark.guarantee


@pytest.fixture(autouse=True)
def _identity():
    ensure_identity()


class Recording(Sites):
    """Sites with one policy, whose releases are collected as a runner would."""

    def __init__(self, mod, function, directory, policy):
        app = ClientApp(mods=[mod])
        app.train()(function)
        super().__init__(app, directory / "sites")
        self.releases, self.directories = [], sorted(path.parent for path in directory.rglob("identity.key"))
        for context in self.contexts.values():
            context.node_config["data-access"] = DataAccess(budget="heart").encode()
        for path in self.directories:
            (path / "policy.toml").write_text(policy)

    def _answer(self, message, node_id, *, crashes):
        reply = super()._answer(message, node_id, crashes=crashes)
        self.releases.append(read_release(self.contexts[node_id], message.metadata.message_id))
        return reply

    def start(self, arrays, **private):
        grid = SecureGrid(self, self.credentials, **private)
        return FedAvg(fraction_evaluate=0.0).start(grid, arrays, num_rounds=1, train_config=ConfigRecord({"rate": 0.5}))


def masked(directory, policy):
    sites = Recording(secagg_mod, train, directory, policy)
    return sites, lambda: sites.start(ArrayRecord([np.zeros(3, np.float32)]))


def context_with(directory, policy):
    (directory / "policy.toml").write_text(policy)
    config = {"site": "a", "secagg-dir": str(directory), "num-partitions": 10}
    return Context(run_id=9, node_id=1, node_config=config, state=RecordDict(), run_config={})


def unmasked(context, kind, metrics):
    message = Message(RecordDict(), 1, kind)
    content = RecordDict({"metrics": MetricRecord(metrics)})
    secagg_mod(message, context, lambda message, context: Message(content, reply_to=message))
    return read_release(context, message.metadata.message_id)


def test_a_site_with_too_few_examples_sends_no_masked_update(tmp_path):
    sites, start = masked(tmp_path, V3 + "[data]\nmin_rows = 15\n")
    start()
    assert sorted({it.rows for it in sites.releases if it.protection == "masked"}) == [20, 30, 40]
    assert any("data.min_rows = 15" in it.refusal for it in sites.releases)
    assert [it.reason for it in Ledger(ledger_path(sites.directories[-1], "heart")).read().unprotected] == ["train"]


def test_a_budget_refuses_a_masked_update_without_noise(tmp_path):
    sites, start = masked(tmp_path, V3 + "[privacy]\nepsilon = 5.0\n")
    with pytest.raises(RunError):
        start()
    assert {it.protection for it in sites.releases} == {"none"}
    assert "allow_unprotected" in sites.releases[0].refusal


def test_a_private_app_is_charged_to_its_datasets_budget(tmp_path):
    sites = Recording(privacy_mod, by_records, tmp_path, V3 + "[data]\nmin_rows = 50\n[privacy]\nepsilon = 5.0\n")
    privacy = PrivacySection(epsilon=4.0, spare_rounds=0)
    sites.start(ArrayRecord(TASK.model().state_dict()), privacy=privacy, rounds=1, learning_rate=1.0)
    assert [it.epsilon for it in sites.releases if it.protection == "masked+noised"] == [pytest.approx(4, abs=0.01)] * 4
    assert list(ledger_paths(sites.directories[0])) == ["heart"]


@pytest.mark.parametrize("setting", ["min_rows = 5000", "min_people = 2"])
def test_a_private_app_is_refused_below_the_minimum_counts_and_not_charged(tmp_path, setting):
    sites = Recording(privacy_mod, by_records, tmp_path, f"{V3}[data]\n{setting}\n")
    with pytest.raises(RunError):
        sites.start(ArrayRecord(TASK.model().state_dict()), privacy=PrivacySection(epsilon=4.0), rounds=1)
    assert any(setting in it.refusal for it in sites.releases)
    assert ledger_paths(sites.directories[0]) == {}


@pytest.mark.parametrize(
    ("table", "kind", "metrics"),
    [
        ("[privacy]\nepsilon = 5.0", "evaluate", {"num-examples": 99}),
        ("[data]\nmin_rows = 50", "evaluate", {"num-examples": 49}),
        ("[data]\nmin_rows = 50", "evaluate", {"loss": 1.0}),
        ("[data]\nmin_people = 2", "evaluate", {"num-examples": 99}),
        ("[data]\nsecagg_only = true", "query", {}),
        ("[data]\nqueries_per_day = 5", "query.histogram", {}),
    ],
)
def test_an_apps_unmasked_reply_is_refused_unless_the_site_is_open(tmp_path, table, kind, metrics):
    with pytest.raises(PolicyError, match=table.split()[1]):
        unmasked(context_with(tmp_path, V3 + table), kind, metrics)
    assert ledger_paths(tmp_path) == {}
    assert unmasked(context_with(tmp_path, OPEN), kind, metrics).protection == "plain"
    assert [work.run for work in Ledger(ledger_path(tmp_path)).read().unprotected] == ["9"]


def test_a_plain_supernode_without_a_policy_file_is_strict(tmp_path):
    context = context_with(tmp_path, "")
    (tmp_path / "policy.toml").unlink()
    with pytest.raises(PolicyError, match=r"secagg\.unmasked"):
        unmasked(context, "evaluate", {"num-examples": 10})
    context.node_config["data-access"] = DataAccess(permits_unmasked=True).encode()
    with pytest.raises(PolicyError, match="min_rows = 10"):
        unmasked(context, "evaluate", {"num-examples": 9})
    assert unmasked(context, "evaluate", {"num-examples": 10}).protection == "plain"


def test_the_pipelines_release_reaches_the_runner_and_not_the_centre(tmp_path):
    context, request = context_with(tmp_path, V3), CountClasses().request(round=0, attempt=1, seed=1)
    message = Message(
        records.encode_job(records.RunFileJob(request=request, task={"name": "digits"}, training={}), None), 1, "query"
    )
    reply = records.decode_reply("a", request, client_app.app(message, context).content)
    release = read_release(context, message.metadata.message_id)
    assert (release.request, release.rows, reply.release) == ("count classes", reply.num_examples, None)
    assert read_release(context, "another message") is None
    for invalid in ("[]", "{", '{"request": "train", "protection": "perfect"}'):
        context.state[RELEASE]["release"] = invalid
        assert read_release(context, message.metadata.message_id) is None
