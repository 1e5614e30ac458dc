"""Differential privacy for any Flower app, with the noise added before secure aggregation masks the update.

At the sites, in place of ``secagg_mod``::

    app = ClientApp(mods=[privacy_mod])

At the server::

    grid = SecureGrid(grid, credentials, privacy=PrivacySection(epsilon=4.0), rounds=60, learning_rate=0.5)

With ``protects="site"``, the train function needs no change. To protect records or patients, it must return the result
of ``clipped_sum``. The mod quantises, adds noise, charges the privacy ledger and enforces the owner's policy. None of
the app's metrics leave the site.
"""

from __future__ import annotations

import dataclasses
import json
import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, RecordDict

from fl import disclosure
from fl.arrays import Arrays
from fl.errors import ConfigError, TaskError
from fl.flower import records
from fl.flower.node import site_of
from fl.flower.secagg import mod
from fl.flower.secagg.wire import RECORD, TERMS, is_training, model_of
from fl.policy.app_checks import check_minimums
from fl.policy.owner_policy import OwnerPolicy
from fl.privacy.noise import clip_to_unit_norm
from fl.privacy.section import PrivacySection
from fl.privacy.terms import Terms
from fl.protocol.port import Failure, Reply
from fl.secagg.errors import SecAggError
from fl.updates import LocalUpdate
from fl.worker import privacy, releases
from fl.worker.secagg import answer_securely

if TYPE_CHECKING:
    from flwr.clientapp.typing import ClientAppCallable

__all__ = ["PrivacySection", "clipped_sum", "privacy_mod"]

BOUNDED = "fedfleet.bounded"
"""Name of the record in which ``clipped_sum`` passes the privacy unit and the counts to the mod."""


def clipped_sum(
    model: Any,
    loss_of_one: Callable[[Any, Any], Any],
    inputs: Any,
    targets: Any,
    *,
    clip: float = 0.5,
    patients: npt.ArrayLike | None = None,
) -> RecordDict:
    """Sum the clipped per-example gradients, as the reply of a train function under ``privacy_mod``.

    Each record's gradient is clipped to the L2 norm ``clip`` and scaled, so that it contributes a norm of at most 1.

    Args:
        model: A torch module with the received parameters.
        loss_of_one: Loss of the outputs and targets for a batch of one, such as ``functional.cross_entropy``.
        inputs: All of the site's records, each once, on the model's device. No record may depend on the others.
        targets: The records' targets.
        clip: The clipping norm.
        patients: The patient of each record, for patient-level privacy.

    Returns:
        The reply's content. It has no noise yet, and must leave the site only through the mod.

    Raises:
        TaskError: If the model mixes records in a batch, there are no records, or the lengths do not match.
    """
    from fl.tasks.per_example.sums import sum_of_tensors

    summed = sum_of_tensors(model, lambda model, x, y: loss_of_one(model(x), y), inputs, targets, clip, patients)
    offsets = np.cumsum([model.get_parameter(name).numel() for name in summed.names])
    parts = zip(summed.names, np.split(summed.vector, offsets[:-1]), strict=True)
    unit = "record" if patients is None else "patient"
    facts = ConfigRecord({"protects": unit, "count": summed.num_examples, "rows": len(inputs)})
    return RecordDict({"sums": ArrayRecord({name: records.encode_array(part) for name, part in parts}), BOUNDED: facts})


def privacy_mod(message: Message, context: Context, call_next: ClientAppCallable) -> Message:
    """Run the stages of a private round around an app's train function, and refuse all other requests.

    Raises:
        SecAggError: If the server requests anything without noise, including an evaluation.
        ConfigError: If the site has no keys.
    """
    stage_record = message.content.config_records.get(RECORD)
    if not is_training(message.metadata.message_type) or stage_record is None or TERMS not in stage_record:
        hint = "its app needs SecureGrid(…, privacy=…) and fraction_evaluate=0.0"
        raise mod.refuse(message, context, SecAggError("the centre asks for an answer without noise", hint=hint))
    site, (secure, request, payload, arrays) = site_of(context), mod.stage_of(message, context)
    release = releases.of_request(request)
    try:
        policy, asked = OwnerPolicy.read(secure.directory), json.loads(str(stage_record[TERMS]))
        terms, run, ledger = privacy.accept(asked, secure.directory, policy=policy.privacy, budget=site.access.budget)
        if terms.turns or terms.limits:
            raise ConfigError("a Flower app supports neither taking records in turns nor private metrics", public=True)
        charge = privacy.charge_for(terms, run, request, os.urandom(16))
        if request.stage == "advertise":
            ledger.check(charge)

        def compute_and_charge(arrays: Arrays) -> LocalUpdate:
            nonlocal release
            if terms.protects == "site":
                summed, rows = _site_level_update(terms, arrays, lambda: call_next(message, context)), None
            else:
                sums, facts = _unpack_reply(call_next(message, context))
                summed = _record_level_sum(terms, arrays, sums, facts)
                rows = int(facts.get("rows", summed.num_examples))
                check_minimums(policy, rows, summed.num_examples if terms.protects == "patient" else None)
            noised = dataclasses.replace(release, protection="masked+noised", rows=rows)
            release, _ = releases.charge(noised, ledger, charge)
            return summed

        reply = answer_securely(
            site.id, secure, request, payload, arrays, compute_and_charge, terms=terms, policy=policy.secagg
        )
    except Exception as err:  # an app may raise anything, and Flower would send the unredacted message
        failure = Failure(code="task_failed", reason=disclosure.redact_error(err), cause=disclosure.public_cause(err))
        reply = Reply(site=site.id, request=request, failure=privacy.redact_failure(err, failure, site.id))
    return mod.answer_with(message, context, releases.attach(reply, release))


def _unpack_reply(reply: Message) -> tuple[dict[str, npt.NDArray[Any]], dict[str, Any]]:
    """Return the arrays of the app's reply, and the metadata from ``clipped_sum``."""
    if reply.has_error():
        raise TaskError(f"the app failed: {reply.error.reason}")
    found = model_of(reply.content, "the app's reply")[1]
    return {name: array.numpy() for name, array in found.items()}, dict(reply.content.config_records.get(BOUNDED, {}))


def _record_level_sum(
    terms: Terms, arrays: Arrays, sums: dict[str, npt.NDArray[Any]], facts: dict[str, Any]
) -> LocalUpdate:
    """Return the app's sum if it is clipped for the run's privacy unit; otherwise the noise would protect nothing."""
    if facts.get("protects") != terms.protects:
        call = "clipped_sum(…, patients=…)" if terms.protects == "patient" else "clipped_sum(…), without patients"
        raise TaskError(
            f"the run protects a {terms.protects}, but the app's reply is not clipped per {terms.protects}",
            hint=f'return {call}; or protects="site"',
            public=True,
        )
    if other := next((name for name in sums if name not in arrays or sums[name].size != arrays[name].size), None):
        raise TaskError(f"the app trains {other}, which the received model does not have", public=True)
    names = [name for name in arrays if name in sums]
    return privacy.expand_to_layout(arrays, names, np.concatenate([sums[name] for name in names]), int(facts["count"]))


def _site_level_update(terms: Terms, arrays: Arrays, app: Callable[[], Message]) -> LocalUpdate:
    """Return the app's whole update, clipped, or zeros if training fails, as ``per_example`` does."""
    try:
        after, facts = _unpack_reply(app())
        if facts:
            raise TaskError('the app answers with clipped_sum, and the run has protects="site"')
        parts = [
            (after[name].reshape(before.shape) - before.astype(np.float64)).ravel() for name, before in arrays.items()
        ]
        vector = clip_to_unit_norm(np.concatenate(parts), terms.clip)
    except Exception as err:  # an app may raise anything
        disclosure.redact_error(err)
        vector = np.zeros(sum(array.size for array in arrays.values()))
    return LocalUpdate(vector_P=vector, num_examples=1)
