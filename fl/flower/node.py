"""Reads a site's identity and settings from Flower's ``Context``, for the ClientApp and the mods.

``fl.flower.node_config`` has the entries of ``node_config``, except for Flower's own partition.
"""

from __future__ import annotations

import hmac
import json
from collections.abc import Mapping, MutableMapping
from typing import cast

from flwr.app import ConfigRecord, Context

from fl.config import load, to_dict
from fl.errors import ConfigError
from fl.flower.node_config import NodeConfig
from fl.protocol.release import Release
from fl.secagg.storage import IDENTITY
from fl.system.standalone.fedfleet_generators import subkey
from fl.tasks.base import Site
from fl.worker.secagg import SecureSite

RECORD, RELEASE = "secagg", "fedfleet.release"
STORED_TRAINING = "fedfleet.kept"
"""The record of ``context.state`` with a training's outcome between attempts: ``fl.flower.secagg.stored_training``."""
STAGE_RECORD, STEP = "fedfleet.secagg", "step"
"""A message's record for secure aggregation, and its key that is the same for all attempts at one of an app's rounds.
They are here because the runner reads them, and importing ``fl.flower.secagg`` loads the server side."""


def site_of(context: Context) -> Site:
    """Return the site that the node's ``node_config`` describes."""
    config = NodeConfig.read(context.node_config)
    return Site(
        id=f"node-{context.node_id}" if config.site is None else config.site,
        data_dir=config.data_dir,
        partition_id=int(context.node_config.get("partition-id", 0)),
        num_partitions=int(context.node_config.get("num-partitions", 1)),
        task=config.task,
        access=config.access,
        work_dir=config.work_dir,
        _interpreter=config.interpreter,
    )


def run_of(context: Context) -> str:
    """Return the run's name if the runner has passed it, and otherwise Flower's id of the run."""
    return NodeConfig.read(context.node_config).run_name or str(context.run_id)


def secure_site_of(context: Context) -> SecureSite | None:
    """Return the site's secure aggregation state, or ``None`` if ``secagg-dir`` is not set."""
    config = NodeConfig.read(context.node_config)
    if config.secagg_dir is None:
        return None
    context.state.setdefault(RECORD, ConfigRecord())  # the site keeps it between the messages of a run
    memory = cast(MutableMapping[str, bytes], context.state.config_records[RECORD])
    return SecureSite(config.secagg_dir, memory, has_public_rounding=config.has_public_seeds)


def fingerprint_key(context: Context) -> bytes:
    """The secret for fingerprints of the site's data, derived from its identity key; empty if the node has none."""
    return _from_identity(context, b"fedfleet data fingerprint")


def run_secret(context: Context, task: Mapping[str, object], split: str) -> bytes:
    """Return the secret behind the random numbers of a run file's task; empty if its seeds are public.

    A plain SuperNode has no runner to pass one, and derives it from its identity key.
    """
    secret = NodeConfig.read(context.node_config).run_secret
    if secret is None:
        secret = _from_identity(context, b"fedfleet random generators") if ":" in str(task.get("name")) else b""
    return secret and subkey(secret, json.dumps(task, sort_keys=True, default=repr), split)


def _from_identity(context: Context, purpose: bytes) -> bytes:
    directory = NodeConfig.read(context.node_config).secagg_dir
    if not directory or not (key := directory / IDENTITY).is_file():
        return b""
    return hmac.digest(key.read_bytes(), purpose, "sha256")


def store_release(context: Context, message_id: str, release: Release | None) -> None:
    """Pass the description of a reply to the runner in ``context.state``, which stays at the site."""
    if release is None:
        context.state.pop(RELEASE, None)
    else:
        context.state[RELEASE] = ConfigRecord({"message": message_id, "release": json.dumps(to_dict(release))})


def read_release(context: Context, message_id: str) -> Release | None:
    """Return what ``store_release`` stored for this message; ``None`` if there is nothing valid."""
    record = context.state.config_records.get(RELEASE)
    if record is None or record.get("message") != message_id:
        return None
    try:
        return load(Release, json.loads(str(record["release"])))
    except (KeyError, ValueError, TypeError, AttributeError, ConfigError):  # an app can write anything to its context
        return None
