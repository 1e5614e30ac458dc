"""A site whose owner edits its files and decides, and the permits of its requests."""

import contextlib

import tomli_w

from edge.owner.admission import admit
from edge.owner.approvals import decisions, store
from edge.owner.egress import site_pause
from edge.owner.permits import store as permits
from edge.owner.permits.permit import Permit
from fl.errors import NotNowError
from fl.policy import reloading

COLUMNS = ["age", "crp", "hiv", "ill", "smoker"]
TRAINING = {"name": "tabular", "target": "ill", "columns": ["age", "crp", "hiv"], "hidden": [4]}
GLM = {"name": "glm", "target": "ill", "columns": ["age", "crp"]}


def declare(home, folder="cohort", **keys):
    """Write a datasets file with the default dataset."""
    path = home.path.parent.resolve() / folder
    path.mkdir(exist_ok=True)
    table = {"path": str(path), "columns": COLUMNS, "id_column": "pid"} | keys
    home.datasets.write_text(tomli_w.dumps({"datasets": {"default": table}}))
    return path


def permit_for(home, request):
    policy = reloading.current(home.policy)
    admission = admit(home, home.site(), policy, request)
    study_id = admission.approval.id if admission.approval else ""
    return Permit(
        request=request,
        policy=policy,
        dataset=admission.dataset,
        access=admission.access,
        study_id=study_id,
        last_pause_ns=site_pause.last_ns(home),
    )


def permit_reply(home, message_id, reply_id):
    """Let a reply leave whatever the policy, as the runner does for its own errors, unless it has a permit."""
    if not permits.path_of(home, message_id).exists():
        permits.write_for_error(home, message_id, reply_id)


def decide(home, verdict, request=None):
    """Decide on the study that was requested last."""
    if request:
        with contextlib.suppress(NotNowError):
            permit_for(home, request)
    arguments = home, reloading.current(home.policy), store.entries(home)[0]
    if verdict == "approve":
        decisions.approve(*arguments, "2999-01-01", accept_risk=True)
    else:
        getattr(decisions, verdict)(*arguments, "no longer wanted")
