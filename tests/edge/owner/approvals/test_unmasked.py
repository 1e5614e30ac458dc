"""A site's own results leave it only with its owner's approval of that study, or a written permission."""

import tomllib
from pathlib import Path

import pytest
import tomli_w

from edge.owner.admission import admit
from edge.owner.approvals import app_masks
from edge.owner.approvals.app_masks import Masks
from fl.causes import Cause
from fl.errors import NotNowError, RefusedError
from fl.flower.wire import bundles
from fl.policy.loader import Policy
from fl.protocol.approval import pending_causes
from fl.protocol.operations import CheckData, Train
from fl.runfile import options
from fl.tasks import registry
from fl.tasks.base import Site
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.trainer.loop import initial_arrays
from fl.worker.worker import Worker
from tests.support.approvals import MASKED, TRAIN, a_request, an_app_request, task_bundle
from tests.support.cohort_site import CHECK, TRAINING, CohortSite
from tests.support.policies import STRICT, merged
from tests.support.policy_site import privacy
from tests.support.probe_apps import PROJECT

pytestmark = pytest.mark.guarantee

SECAGG = {"secagg": {}}
ALLOW = 'secagg.unmasked = "allow"'
COUNTS = CheckData(with_counts=True).request(round=0, attempt=1, seed=1)


@pytest.fixture
def site(tmp_path, capsys):
    site = CohortSite(tmp_path, capsys)
    site.home.policy.write_text(STRICT)
    return site


def set_policy(site, text):
    site.home.policy.write_text(merged(STRICT, text))


def admitted(site, request):
    return admit(site.home, site.home.site(), Policy.from_file(site.home.policy), request)


def waits(site, request):
    with pytest.raises(NotNowError) as caught:
        admitted(site, request)
    assert pending_causes(caught.value.message) == "the site's own results would leave it unmasked"
    assert caught.value.cause is Cause.UNMASKED
    return caught.value.study


def answer(site, admission, request):
    """Answer as a task does: with the owner's policy, and the access that admission gave."""
    task = registry.create("tabular", options(TRAINING))
    where = Site("berlin", site.data, access=admission.access)
    return Worker(task, TrainingConfig(), where, home=site.home.path).answer(request, initial_arrays(task, 1))


def test_a_strict_site_asks_before_it_sends_its_own_update(site):
    study = waits(site, a_request(CHECK, TRAINING))  # from the run's first request
    assert waits(site, a_request(TRAIN, TRAINING)) == study
    shown = site.fl("study", "show", study)
    assert "The centre reads this site's own results" in shown
    assert 'secagg.unmasked = "allow"' in shown
    assert "Its results are not masked" in shown.partition("Who asks")[0]
    assert "gave no warning" not in shown
    site.approve(study)
    admission = admitted(site, a_request(TRAIN, TRAINING))
    assert answer(site, admission, TRAIN).release.protection == "plain"
    assert answer(site, admission, COUNTS).report["rows"] == 200
    site.fl("study", "revoke", study)
    with pytest.raises(RefusedError, match="revoked"):
        admitted(site, a_request(TRAIN, TRAINING))


@pytest.mark.parametrize("is_approved", [False, True])
def test_a_masked_study_never_covers_an_unmasked_request(site, is_approved):
    admission = admitted(site, a_request(MASKED, TRAINING, tables=SECAGG))
    if is_approved:
        site.approve(admission.approval.id)
        admission = admitted(site, a_request(MASKED, TRAINING, tables=SECAGG))
    assert (admission.approval.is_approved, admission.shares_progress) == (is_approved, False)
    assert "secagg.unmasked" in answer(site, admission, TRAIN).release.refusal
    assert "rows" not in answer(site, admission, COUNTS).report
    with pytest.raises(RefusedError, match="less protected"):
        admitted(site, a_request(TRAIN, TRAINING, tables=SECAGG))
    assert waits(site, a_request(TRAIN, TRAINING)) != admission.approval.id


@pytest.mark.parametrize("is_released", [False, True])
def test_an_approval_from_before_the_site_asked_counts(site, is_released):
    set_policy(site, ALLOW)
    site.approve(site.ask(TRAINING).id)
    if is_released:
        site.as_released()
    site.home.policy.write_text(STRICT)
    assert site.ask(TRAINING).is_approved
    assert site.unconfirmed() == {}
    assert answer(site, admitted(site, a_request(TRAIN, TRAINING)), TRAIN).failure is None


@pytest.mark.parametrize(
    ("policy", "key"),
    [
        (ALLOW, ""),
        (f"{ALLOW}\napprovals.enabled = false", ""),
        ("approvals.enabled = false", "secagg.unmasked"),
        ("secagg.required = true", "secagg.required"),
        (f"{ALLOW}\nsecagg.required = true", "secagg.required"),
        ("privacy.required = true", "privacy.required"),
    ],
)
def test_the_owner_is_not_asked_if_the_policy_decides(site, policy, key):
    set_policy(site, policy)
    admission = admitted(site, a_request(TRAIN, TRAINING))
    reply = answer(site, admission, TRAIN)
    assert key in reply.release.refusal
    assert (reply.arrays is not None, admission.shares_progress) == (not key, not key)


def test_an_approval_does_not_override_required_masks(site):
    site.approve(waits(site, a_request(TRAIN, TRAINING)))
    set_policy(site, "secagg.required = true")
    assert "secagg.required" in answer(site, admitted(site, a_request(TRAIN, TRAINING)), TRAIN).release.refusal


def test_local_noise_is_no_permission(site):
    set_policy(site, "privacy.epsilon = 8.0")
    noised = Train().request(round=1, attempt=1, seed=1, privacy=privacy())
    request = a_request(noised, TRAINING, tables={"privacy": {"epsilon": 1.0, "mode": "local"}})
    site.approve(waits(site, request))
    assert admitted(site, request).access.permits_unmasked


def test_listed_code_is_no_permission(site):
    bundle = task_bundle({"mine.py": b"rate = 1"})
    request = a_request(TRAIN, {"name": "mine:Task"}, bundle=bundle)
    set_policy(site, f'apps.allow = ["{request.app_digest}"]')
    waits(site, request)
    assert not admitted(
        site, a_request(MASKED, {"name": "mine:Task"}, bundle=bundle, tables=SECAGG)
    ).approval.is_approved


# ---- Flower apps ----

OURS = "from fl.flower.secagg import secagg_mod\n"
TRAINS = "@app.train()\ndef train(message, context): ...\n"
EVALUATES = "@app.evaluate()\ndef evaluate(message, context): ...\n"
APPS = {
    "plain": ("app = ClientApp()\n" + TRAINS, Masks.NONE),
    "masked": (OURS + "app = ClientApp(mods=[secagg_mod])\n" + TRAINS, Masks.ALL),
    "evaluating": (OURS + "app = ClientApp(mods=[secagg_mod])\n" + TRAINS + EVALUATES, Masks.TRAINING),
    "private": (
        "from fl.flower.privacy import privacy_mod as noise\napp = ClientApp(mods=[noise])\n" + TRAINS + EVALUATES,
        Masks.ALL,
    ),
    "mod of a handler": (OURS + "app = ClientApp()\n" + TRAINS.replace("()", "(mods=[secagg_mod])"), Masks.ALL),
    "client_fn": (OURS + "app = ClientApp(client_fn, mods=[secagg_mod])\n", Masks.TRAINING),
    "only imported": (OURS + "app = ClientApp()\n" + TRAINS, Masks.UNKNOWN),
    "in a comment": ("app = ClientApp()  # mods=[secagg_mod]\n" + TRAINS, Masks.UNKNOWN),
    "conditional": (OURS + "app = ClientApp(mods=[secagg_mod] if SECURE else [])\n" + TRAINS, Masks.UNKNOWN),
    "replaced": (OURS + "app = ClientApp(mods=[secagg_mod])\napp = ClientApp()\n" + TRAINS, Masks.UNKNOWN),
    "another app": (OURS + "app = ClientApp()\nother = ClientApp(mods=[secagg_mod])\n" + TRAINS, Masks.UNKNOWN),
    "Flower's": (
        "from flwr.client.mod import secagg_mod\napp = ClientApp(mods=[secagg_mod])\n" + TRAINS,
        Masks.UNKNOWN,
    ),
    "invalid": (OURS + "app = ClientApp(mods=[secagg_mod]\n", Masks.UNKNOWN),
}


def app_request(name):
    return an_app_request(bundles.pack({"pyproject.toml": PROJECT.encode(), "probe_app.py": APPS[name][0].encode()}))


@pytest.mark.parametrize("name", APPS)
def test_an_apps_masks_follow_from_the_declaration_of_its_client_app(name):
    assert app_masks.of_bundle(app_request(name).bundle) is APPS[name][1]


def test_the_example_of_a_masked_app_is_recognised():
    folder = Path(__file__).parents[4] / "examples/secagg_app"
    paths = [*folder.rglob("*.py"), folder / "pyproject.toml"]
    assert app_masks.of_files({str(path.relative_to(folder)): path.read_bytes() for path in paths}) is Masks.ALL


@pytest.mark.parametrize(
    ("name", "is_asked", "answer_in_review"),
    [
        ("plain", True, "No. The centre reads"),
        ("masked", False, "Yes, as far as the code declares"),
        ("evaluating", True, "Only for training"),
        ("conditional", True, "Assume not"),
    ],
)
def test_a_listed_app_waits_unless_it_masks_everything(site, name, is_asked, answer_in_review):
    request = app_request(name)
    set_policy(site, f'apps.allow = ["{request.app_digest}"]')
    study = waits(site, request) if is_asked else admitted(site, request).approval.id
    assert answer_in_review in site.fl("study", "show", study)
    site.approve(study)
    assert bool(admitted(site, request).access.permits_unmasked) == is_asked


def test_a_datasets_permission_reaches_the_mod_of_an_app(site):
    set_policy(site, 'apps.allow = "any"')
    datasets = tomllib.loads(site.home.datasets.read_text())
    for dataset in datasets["datasets"].values():
        dataset.setdefault("allow", {})["unmasked"] = True
    site.home.datasets.write_text(tomli_w.dumps(datasets))
    assert admitted(site, app_request("evaluating")).access.permits_unmasked
    set_policy(site, 'apps.allow = "any"\nsecagg.required = true')
    assert not admitted(site, app_request("evaluating")).access.permits_unmasked


def test_required_masks_refuse_an_app_without_any_even_if_it_is_approved(site):
    set_policy(site, 'apps.allow = "any"')
    site.approve(waits(site, app_request("plain")))
    set_policy(site, 'apps.allow = "any"\nsecagg.required = true')
    with pytest.raises(RefusedError, match=r"secagg\.required"):
        admitted(site, app_request("plain"))
    assert not admitted(site, app_request("evaluating")).access.permits_unmasked  # its mod refuses to evaluate
