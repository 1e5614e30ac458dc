"""Every field that leaves a site is classified, and those that are computed from records reach the log and the report.

For a new field, log it or add it to "What leaves a site without an entry" in ``docs/reference/egress-log.md``.
"""

import dataclasses

import pytest

from edge.owner.egress import serving
from edge.owner.egress.export import Selection
from edge.reports import egress_report
from edge.runner.reply_texts import NOT_FROM_RECORDS
from fl.link import link_pb2
from fl.link.report import Crash, OfferedDataset, Refused, SiteReport
from fl.link.serving_report import ServedModel
from fl.protocol import requirements
from fl.protocol.port import Failure, Reply
from fl.secagg import messages
from fl.tasks.data.survey import Column
from fl.tasks.trainer.loop import LoopReport
from tests.support.egress import entries, findings, make_home

# Before the bar: can depend on records, so an entry has it or, for arrays, describes it. After the bar: cannot.
FIELDS = {
    Reply: "num_examples metrics sums arrays report payload vector failure warnings fingerprint refusal_cause"
    " | site request release",
    Failure: "code reason cause | until_s study",
    Column: "| name kind values since is_input",
    requirements.Report: "| unmet cannot_start unchecked",
    requirements.Unmet: "| index kind detail",
    SiteReport: "serving refused | version waits_for run_id outbox_bytes given_up bytes_left transfer_ends_s gpu_left_s"
    " approval_ends_s runs_any_code duplicate lacks_task_isolation clock_ahead_s revision lacks_room"
    " bytes_per_day gpu_s_per_day budgets_reset_s certificate_ends_s hours facts datasets has_approvals"
    " pending ledger_marks pending_studies policy_changed_s crashes disk_bytes"
    " has_lost_policy has_closed_policy has_refused_image wait given_up_causes",
    Refused: "reason cause | count last_s run_id until_s",
    Crash: "| process reason at_s count since_s is_hang",
    OfferedDataset: "| name description projects columns accepts_requests",
    ServedModel: "active previous state reason since_s has_traffic requests errors p95_ms drift | project alias latest",
    messages.Advertisement: "| site signature mask_key channel_key commitment",
    messages.Shares: "| header ciphertexts commitments",
    messages.SharesHeader: "| site signature root self_hash nonce",
    messages.MaskedInput: "digest side | site signature sharers",
    messages.Agreement: "| site signature",
    messages.Reveal: "| site signature shares",
    messages.Refusal: "error reason | site signature hint",
}
LINK_FIELDS = {
    "HelloRequest": "| version flower protocol clock_s instance revision",
    "ActivityReport": "| requests kept",
    "RequestState": "| message_id state tenths waits_for",  # like a reply's arrival, they show the work's duration
    "KeptWork": "| run run_id is_running",
    "FleetCall": "body | method signature headers hold_s",
    "Signature": "| public_key timestamp signature",
    "SiteReport": "json |",
    "CertificateRequest": "| transport_csr",
    "TrustRequest": "| roster_version",
    "ReleasesRequest": "| releases_version",
    "FileAsk": "digest size_bytes | message_id offset piece_bytes stripes stripe transfer",
    "FilePiece": "data ask | state",
    "FileState": "| offset size_bytes is_whole status refusal",
    "FileRef": "digest size_bytes |",
    "SiteFrame": "reply | open inline_bytes ledger_marks",
    "OpenExchange": "| signature held headers",
    "Envelope": "head objects object_file files error | prefetch stage is_query transfer app_state",
    "AppState": "| origin is_empty",  # the app's code decides whether it keeps a state
    "Transfer": "| down_bytes up_bytes deadline_s is_flexible base difference",
    "Difference": "| file old_model new_model",
    "ErrorDetails": "cause | until_s study",
    "JoinRequest": "| token_id version transport_csr node_public_key identity_public_key identity_proof report clock_s"
    " node_proof revision",
}
MODEL = ServedModel(
    project="icu", alias="risk", active=1, latest=1, state="active", requests=4, errors=0, p95_ms=5.0, drift=()
)


def names(text):
    return set(text.split()) - {"|"}


@pytest.mark.parametrize("message", FIELDS, ids=lambda message: message.__name__)
def test_every_field_of_replies_and_reports_is_classified(message):
    assert {field.name for field in dataclasses.fields(message)} == names(FIELDS[message])


def test_of_a_trainings_diagnostics_only_the_throughput_counts_records():
    assert {field.name for field in dataclasses.fields(LoopReport)} - {*NOT_FROM_RECORDS} == {"samples_per_s"}


def test_every_field_of_a_call_to_the_centre_is_classified():
    services, found = link_pb2.DESCRIPTOR.services_by_name.values(), {}
    waiting = [method.input_type for service in services for method in service.methods]
    while waiting:
        if (message := waiting.pop()) and not message.GetOptions().map_entry:
            found[message.name] = set(message.fields_by_name)
            waiting += [field.message_type for field in message.fields]
    assert found == {name: names(text) for name, text in LINK_FIELDS.items()}


def test_each_change_of_drift_is_logged_and_reported(tmp_path):
    home = make_home(tmp_path)
    log = serving.ServingLog(home)
    for drift in [(), ("<dx>", "score"), ("<dx>", "score"), ()]:
        assert log.record(dataclasses.replace(MODEL, drift=drift)).drift == drift
    logged = entries(home, "serving")
    assert ([entry["drift"] for entry in logged], findings(home)) == ([[], ["<dx>", "score"], []], [])
    assert (names(FIELDS[ServedModel]) - logged[0].keys(), logged[0]["rollout"]) == ({"state", "previous"}, "active")
    egress_report.write(home, tmp_path / "report.html", Selection())
    assert "risk v1: active; drift in &lt;dx&gt;, score; requests: 4" in (tmp_path / "report.html").read_text()


def test_counts_are_logged_hourly_and_idle_time_and_retries_add_nothing(tmp_path, monkeypatch):
    home = make_home(tmp_path)
    log = serving.ServingLog(home)
    for count in range(5):
        log.record(dataclasses.replace(MODEL, requests=count, reason=f"{count}.5 % errors"))
    monkeypatch.setattr(serving, "REPEAT_AFTER_S", 0)
    for _ in range(5):
        log.record(dataclasses.replace(MODEL, reason="4.5 % errors"))
    assert [entry["requests"] for entry in entries(home, "serving")] == [0, 4]
    for state in ("downloading", "waiting") * 5:
        log.record(dataclasses.replace(MODEL, latest=2, state=state))
    assert len(entries(home, "serving")) == 4


def test_measurements_that_cannot_be_logged_are_withheld_until_they_can(tmp_path):
    home = make_home(tmp_path)
    log, model = serving.ServingLog(home), dataclasses.replace(MODEL, state="rolled_back", reason="9 % errors")
    home.egress.write_text("not a directory")
    sent = log.record(model)
    assert (sent.state, sent.reason, sent.requests, sent.drift) == ("rolled_back", serving.UNLOGGED, None, None)
    home.egress.unlink()
    assert (log.record(model), len(entries(home, "serving"))) == (model, 1)
