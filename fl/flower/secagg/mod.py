"""Secure aggregation in a Flower app's ClientApp: a mod that masks the result of the app's train function."""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, RecordDict

from fl import disclosure
from fl.arrays import Arrays, Layout
from fl.errors import ConfigError, FLError
from fl.flower import records
from fl.flower.node import secure_site_of, site_of
from fl.flower.secagg.wire import RECORD, TERMS, VECTOR, float32, is_training, model_of
from fl.protocol.port import Failure, Reply, Request
from fl.secagg.errors import SecAggError, UpdateError
from fl.secagg.local import LocalUpdate
from fl.worker.policy import NO_KEYS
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
    site, secure = site_of(context).id, secure_site_of(context)
    if not is_training(message.metadata.message_type):
        if secure:
            secure.check_unmasked(message.metadata.message_type)
        return call_next(message, context)
    if TERMS in message.content.config_records.get(RECORD, {}):
        raise SecAggError(
            "the server asks for noise, which secagg_mod does not add", hint="use mods=[privacy_mod] instead"
        )
    secure, request, payload, arrays = stage_of(message, context)
    try:
        reply = answer_securely(site, secure, request, payload, arrays, partial(_train, message, context, call_next))
    except FLError as err:
        failure = Failure(code="task_failed", reason=disclosure.redact_error(err))
        reply = Reply(site=site, request=request, failure=failure)
    return Message(content_of(reply), reply_to=message)


def stage_of(message: Message, context: Context) -> tuple[SecureSite, Request, bytes, Arrays | None]:
    """Remove the protocol's record from a message, and return the site's state, the request, payload and model.

    Raises:
        SecAggError, ConfigError: As ``secagg_mod`` does.
    """
    secure = secure_site_of(context)
    stage_record = message.content.config_records.get(RECORD)
    if stage_record is None:
        raise SecAggError("the server asks for an unmasked update", hint="its app has no SecureGrid")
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


def _train(message: Message, context: Context, call_next: ClientAppCallable, arrays: Arrays) -> LocalUpdate:
    """Call the app's train function, and return its update to the received model."""
    before = {name: array.numpy() for name, array in model_of(message.content, "the request")[1].items()}
    reply = call_next(message, context)
    if reply.has_error():
        log.error("the app failed: %s", reply.error.reason)
        raise UpdateError("the app failed: see the site's log")
    after = {name: array.numpy() for name, array in model_of(reply.content, "the app's reply")[1].items()}
    if difference := Layout.of(before).difference(Layout.of(after)):
        raise UpdateError(f"the app's reply: {difference}")
    metrics: dict[str, Any] = {}
    for record in reply.content.metric_records.values():
        metrics |= record
    if records.NUM_EXAMPLES not in metrics:
        raise UpdateError(f"the app's reply has no metric {records.NUM_EXAMPLES}")
    # Subtract in float64 and round afterwards, to keep the precision of the small difference.
    parts = [np.ravel(after[name].astype(np.float64) - before[name]) for name in before]
    return LocalUpdate(
        vector_P=np.concatenate(parts).astype(np.float32),
        num_examples=int(metrics[records.NUM_EXAMPLES]),
        metrics={name: float(value) for name, value in metrics.items() if isinstance(value, int | float)},
    )


def content_of(reply: Reply) -> RecordDict:
    """Encode a site's reply, which contains only the protocol message and the masked vector."""
    if reply.failure:
        return RecordDict({RECORD: ConfigRecord({"failure": reply.failure.reason, "code": reply.failure.code})})
    content = RecordDict({RECORD: ConfigRecord({"payload": reply.payload})})
    if isinstance(reply.vector, np.ndarray):
        content[VECTOR] = ArrayRecord({"vector": records.encode_array(reply.vector)})
    return content


def _int(record: ConfigRecord, key: str) -> int:
    value = record[key]
    assert isinstance(value, int)
    return value
