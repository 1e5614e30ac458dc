"""Secure aggregation in a Flower app's ClientApp: a mod that masks the result of the app's train function."""

from __future__ import annotations

import dataclasses
import logging
import math
from typing import TYPE_CHECKING, Any

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, RecordDict

from fl import disclosure
from fl.aggregation.aggregator import PLACEHOLDER_LAYOUT
from fl.arrays import Arrays, Layout
from fl.errors import ConfigError, FLError
from fl.flower import records
from fl.flower.error_location import with_allowed_location
from fl.flower.node import STEP, run_of, secure_site_of, site_of, store_release
from fl.flower.secagg import stored_training
from fl.flower.secagg.wire import COUNT, RECORD, TERMS, VECTOR, float32, is_training, model_of
from fl.policy.app_checks import check_minimums, check_unmasked
from fl.policy.owner_policy import OwnerPolicy
from fl.policy.request_checks import NO_KEYS
from fl.privacy.ledger import note_unprotected
from fl.protocol.port import Failure, Reply, Request
from fl.protocol.release import Release
from fl.secagg.clipping_flags import MAX_CLIP
from fl.secagg.errors import PolicyError, SecAggError, UpdateError
from fl.secagg.local import LocalUpdate
from fl.updates.weigh import rounded_up
from fl.worker import releases
from fl.worker.secagg import SecureSite, answer_securely

if TYPE_CHECKING:
    from flwr.clientapp.typing import ClientAppCallable

log = logging.getLogger(__name__)


def secagg_mod(message: Message, context: Context, call_next: ClientAppCallable) -> Message:
    """Run the stages of secure aggregation around an app's train function.

    A request to train without masking is always refused. Other message types are passed to the app.

    Raises:
        SecAggError: If the server requests an unmasked update, or anything else that the site's policy forbids.
        ConfigError: If the site has no keys.
    """
    if not is_training(message.metadata.message_type):
        return _answer_unmasked(message, context, call_next)
    if TERMS in message.content.config_records.get(RECORD, {}):
        hint = "use mods=[privacy_mod] instead"
        raise refuse(
            message, context, SecAggError("the centre asks for noise, which secagg_mod does not add", hint=hint)
        )
    stage_record = dict(message.content.config_records.get(RECORD, {}))
    secure, request, payload, arrays = stage_of(message, context)
    site, release = site_of(context), releases.of_request(request)
    is_count = COUNT in stage_record
    stored = stored_training.StoredTraining(context, str(stage_record.get(STEP)), is_count=is_count)
    if is_count:
        arrays = PLACEHOLDER_LAYOUT.split(np.zeros(1, np.float32))
    elif request.stage == "agree":
        stored_training.erase(context)

    def train(arrays: Arrays) -> LocalUpdate:
        nonlocal release
        update = _train(message, context, call_next, stored)
        check_minimums(policy, update.num_examples)
        note_unprotected(secure.directory, site.access.budget, run_of(context), release.request)
        release = dataclasses.replace(release, protection="masked", rows=update.num_examples)
        if is_count:
            return LocalUpdate(vector_P=np.zeros(1, np.float32), num_examples=rounded_up(update.num_examples))
        return update

    try:
        policy = OwnerPolicy.read(secure.directory)
        if request.stage == "advertise":
            policy.check_non_private()
        reply = answer_securely(
            site.id, secure, request, payload, arrays, train, policy=policy.secagg, on_accepted=stored.accept
        )
        if request.stage == "forget":  # the one stage that every release answers outside a session
            reply = dataclasses.replace(reply, report={MAX_CLIP: policy.secagg.max_clip})
    except FLError as err:
        code = "refused" if isinstance(err, PolicyError) else "task_failed"
        reason = with_allowed_location(disclosure.redact_error(err), err, context)
        failure = Failure(code=code, reason=reason, cause=disclosure.public_cause(err))
        reply = Reply(site=site.id, request=request, failure=failure)
    return answer_with(message, context, releases.attach(reply, release))


def _answer_unmasked(message: Message, context: Context, call_next: ClientAppCallable) -> Message:
    """Pass an evaluation or a query to the app, if the owner's policy allows an unmasked reply."""
    secure, kind = secure_site_of(context), message.metadata.message_type
    if secure is None:
        return call_next(message, context)
    try:
        policy = OwnerPolicy.read(secure.directory)
        check_unmasked(policy, kind, site_of(context).access)
        reply = call_next(message, context)
        rows = None if reply.has_error() else _metrics_of(reply.content).get(records.NUM_EXAMPLES)
        rows = int(rows) if isinstance(rows, int | float) else None
        if not reply.has_error():
            check_minimums(policy, rows)
    except PolicyError as err:
        refuse(message, context, err)
        raise
    note_unprotected(secure.directory, site_of(context).access.budget, run_of(context), "a Flower app's own code")
    store_release(context, message.metadata.message_id, Release(request=kind, protection="plain", rows=rows))
    return reply


def refuse(message: Message, context: Context, error: SecAggError) -> SecAggError:
    """Report to the runner that a message was refused, and return the error to raise."""
    release = Release(request=message.metadata.message_type, refusal=error.message)
    store_release(context, message.metadata.message_id, release)
    return error


def answer_with(message: Message, context: Context, reply: Reply) -> Message:
    """Return the reply to a stage as a message, and pass its ``release`` to the runner."""
    store_release(context, message.metadata.message_id, reply.release)
    return Message(content_of(reply), reply_to=message)


def stage_of(message: Message, context: Context) -> tuple[SecureSite, Request, bytes, Arrays | None]:
    """Remove the protocol's record from a message, and return the site's state, the request, payload and model.

    Raises:
        SecAggError, ConfigError: As ``secagg_mod`` does.
    """
    secure = secure_site_of(context)
    stage_record = message.content.config_records.get(RECORD)
    if stage_record is None:
        raise refuse(
            message, context, SecAggError("the centre asks for an unmasked update", hint="its app has no SecureGrid")
        )
    if secure is None:
        raise ConfigError(NO_KEYS, hint="fl site join creates them", public=True)
    request = Request(
        phase="secagg",
        round=_int(stage_record, "round"),
        attempt=_int(stage_record, "attempt"),
        seed=0,
        stage=str(stage_record["stage"]),
    )
    payload = stage_record["payload"]
    del message.content[RECORD]
    arrays = float32(model_of(message.content, "the request")[1]) if request.stage == "mask" else None
    assert isinstance(payload, bytes)
    return secure, request, payload, arrays


def _train(
    message: Message, context: Context, call_next: ClientAppCallable, stored: stored_training.StoredTraining
) -> LocalUpdate:
    """Call the app's train function, and return its update to the received model."""
    before = {name: array.numpy() for name, array in model_of(message.content, "the request")[1].items()}

    def call_app() -> RecordDict:
        reply = call_next(message, context)
        if reply.has_error():
            log.error("the app failed: %s", reply.error.reason)
            raise UpdateError("the app failed: see the site's log")
        return reply.content

    content = stored.reply(message, call_app)
    after = {name: array.numpy() for name, array in model_of(content, "the app's reply")[1].items()}
    if difference := Layout.of(before).difference(Layout.of(after)):
        raise UpdateError(f"the app's reply: {difference}")
    metrics = _metrics_of(content)
    if records.NUM_EXAMPLES not in metrics:
        raise UpdateError(f"the app's reply has no metric {records.NUM_EXAMPLES}")
    # Subtract in float64 and round afterwards, to keep the precision of the small difference.
    parts = [np.ravel(after[name].astype(np.float64) - before[name]) for name in before]
    return LocalUpdate(
        vector_P=np.concatenate(parts).astype(np.float32),
        num_examples=int(metrics.pop(records.NUM_EXAMPLES)),
        metrics={name: float(value) for name, value in metrics.items() if isinstance(value, int | float)}
        | {f"{name} (list)": math.nan for name, value in metrics.items() if isinstance(value, list)},
        tensors=[(before[name], after[name]) for name in before],
    )


def _metrics_of(content: RecordDict) -> dict[str, Any]:
    return {name: value for record in content.metric_records.values() for name, value in record.items()}


def content_of(reply: Reply) -> RecordDict:
    """Encode a site's reply, which contains only the protocol message, the masked vector and any announcement."""
    if reply.failure:
        return RecordDict({RECORD: ConfigRecord({"failure": reply.failure.reason, "code": reply.failure.code})})
    content = RecordDict({RECORD: ConfigRecord({**reply.report, "payload": reply.payload})})
    if isinstance(reply.vector, np.ndarray):
        content[VECTOR] = ArrayRecord({"vector": records.encode_array(reply.vector)})
    return content


def _int(record: ConfigRecord, key: str) -> int:
    value = record[key]
    assert isinstance(value, int)
    return value
