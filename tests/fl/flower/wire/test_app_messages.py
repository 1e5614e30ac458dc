import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Error, Message, MetricRecord, RecordDict

from fl.flower.wire import app_messages, messages


def message(run_id=1):
    content = {
        "z": ArrayRecord({"b": Array(np.arange(3.0)), "a": Array(np.array(2))}),
        "config": ConfigRecord({"flag": True, "blob": b"\0", "big": 2**63, "none": [], "names": ["x"]}),
        "metrics": MetricRecord({"loss": np.float64(0.1), "counts": [1, 2]}),
    }
    with messages.identity(run_id, 1):
        return Message(RecordDict(content), 7, "train.finetune", group_id="3", ttl=60)


def test_a_message_and_an_error_survive_serialisation():
    for original in (message(), Message(Error(2, "failed"), reply_to=message())):
        restored = app_messages.from_bytes(app_messages.to_bytes(original))
        assert restored.metadata == original.metadata
        assert restored.object_id == original.object_id


def test_the_digest_is_the_same_in_another_run_and_at_the_site():
    parts = messages.split_message(sent := message(run_id=2))
    contents = {key: each.deflate() for key, each in parts.objects.items()}
    received = messages.assemble_message(sent.metadata.message_id, contents)
    assert app_messages.content_digest(received) == app_messages.content_digest(message())


def test_the_digest_follows_changes_to_an_array_that_was_already_hashed():
    changed = message()
    before = app_messages.content_digest(changed)
    changed.content["z"]["b"].data = Array(np.ones(3)).data
    assert app_messages.content_digest(changed) != before


def test_truncated_or_foreign_bytes_are_refused():
    data = app_messages.to_bytes(message())
    for bad in (*(data[:size] for size in range(len(data))), data + b"x", data.replace(b'"arrays"', b'"pickle"')):
        with pytest.raises(ValueError, match="not a serialised message"):
            app_messages.from_bytes(bad)
