"""Contract tests for the private Flower APIs that fedfleet uses. These fail first after an flwr upgrade."""

import ast
import importlib
import inspect
import pickle
from pathlib import Path

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Error, Message, MetricRecord, RecordDict
from flwr.app.message import remove_content_from_message
from flwr.common.serde import message_to_proto
from flwr.supercore.inflatable.inflatable_object import get_all_nested_objects, get_object_tree
from google.protobuf.message import Message as Proto

from fl.flower.wire import messages, simulation
from fl.flower.wire.names import PRIVATE, PROGRAMS

ROOT = Path(__file__).parents[4]
PUBLIC = {"flwr.app", "flwr.clientapp", "flwr.serverapp", "flwr.serverapp.strategy", "flwr.clientapp.typing"}


def private(name):
    module, _, path = name.partition(":")
    found = importlib.import_module(module)
    for attribute in path.split("."):
        found = getattr(found, attribute)
    return found


def lacks(found, use):
    """Return the parameters or attributes in which a private name differs from its recorded use."""
    if use.startswith("("):
        passed = {word.strip() for word in use.strip("()").split(",")} - {"", "*"}
        parameters = inspect.signature(found).parameters
        required = {key for key, parameter in parameters.items() if parameter.default is parameter.empty}
        return (passed - set(parameters)) | {f"required: {name}" for name in required - passed}
    if isinstance(found, type) and issubclass(found, Proto):
        return set(use.split()) - {field.name for field in found.DESCRIPTOR.fields}
    return {word for word in use.split() if not hasattr(found, word)}


def test_every_private_name_exists_with_the_expected_signature():
    wrong = {}
    for name, use in PRIVATE.items():
        try:
            wrong[name] = lacks(private(name), use)
        except (ImportError, AttributeError) as err:
            wrong[name] = f"gone: {err}"
    assert {name: lacking for name, lacking in wrong.items() if lacking} == {}


def imported(path):
    """Names of flwr's private modules that a file uses, as ``module:name``."""
    text = path.read_text(encoding="utf-8")
    if "flwr" not in text:
        return
    tree = ast.parse(text)
    modules = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (f"{it.name}:" for it in node.names if it.name.split(".")[0] == "flwr")
        if not isinstance(node, ast.ImportFrom) or (node.module or "").split(".")[0] != "flwr":
            continue
        if node.module in PUBLIC:
            continue
        for it in node.names:
            if it.name.endswith("_pb2"):
                modules[it.name] = f"{node.module}.{it.name}"
            else:
                yield f"{node.module}:{it.name}"
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id in modules:
            yield f"{modules[node.value.id]}:{node.attr}"


def test_private_names_are_used_in_one_package_and_all_listed_in_its_table():
    used = {
        (path.relative_to(ROOT).as_posix(), name)
        for package in ("fl", "server", "edge", "simulations")
        for path in (ROOT / package).rglob("*.py")
        for name in imported(path)
    }
    assert {it for it in used if not it[0].startswith("fl/flower/wire/")} == set()
    known = {name for entry in PRIVATE for name in (entry, entry.rpartition(".")[0])}
    assert {name for _, name in used} - known == set()


@pytest.mark.parametrize(("module", "options"), PROGRAMS.items())
def test_programs_have_the_options_that_we_give(module, options, monkeypatch, capsys):
    program = module.rpartition(".")[2]
    monkeypatch.setattr("sys.argv", [program, "--help"])
    with pytest.raises(SystemExit):
        getattr(importlib.import_module(module), program)()
    shown = capsys.readouterr().out
    assert [option for option in options.split() if option not in shown] == []


def test_every_flower_error_code_is_mapped():
    codes = vars(private("flwr.common.constant:ErrorCode"))
    assert {code for name, code in codes.items() if name.isupper()} == {0, *messages.FAILURES}


def test_a_process_without_a_task_is_given_an_identity_to_make_messages():
    messages.ensure_identity()
    identity = private("flwr.supercore.task_identity:TaskIdentity")
    assert isinstance(identity.run_id, int)
    assert isinstance(identity.task_id, int)
    assert isinstance(identity.node_id, int)


def test_messages_use_the_current_identity_and_the_previous_one_is_restored():
    with messages.identity(7, simulation.SUPERLINK_NODE_ID):
        with messages.identity(7, 1234):
            assert Message(RecordDict(), 1, "train").metadata.src_node_id == 1234
        message = Message(RecordDict(), 5, "train")
    assert (message.metadata.run_id, message.metadata.src_node_id) == (7, simulation.SUPERLINK_NODE_ID)
    assert message.metadata.message_id == ""
    messages.set_id(message, "number")
    assert message.metadata.message_id == "number"
    assert Message(RecordDict(), reply_to=message).metadata.reply_to_message_id == "number"


def test_a_split_message_can_be_reassembled():
    with messages.identity(7, 1234):
        message = Message(RecordDict({"words": ConfigRecord({"a": "b"})}), 5, "train")
    parts = messages.split_message(message)
    contents = {object_id: it.deflate() for object_id, it in parts.objects.items()}
    assert parts.tree.object_id == message.object_id == list(contents)[-1]
    again = messages.assemble_message(message.object_id, contents)
    assert again.content["words"]["a"] == "b"
    assert again.metadata.message_id == message.object_id


def test_a_message_is_split_as_by_flower():
    arrays = ArrayRecord([np.zeros(2_000_000), np.arange(3), np.arange(3), np.zeros(0)])  # with repeated chunks
    with messages.identity(7, 1234):
        request = Message(RecordDict({"a": arrays, "b": arrays, "c": MetricRecord({"n": 1})}), 5, "train")
    for message in (request, Message(RecordDict(), reply_to=request), Message(Error(2, "no"), reply_to=request)):
        with messages.cached_object_ids():
            parts = messages.split_message(message)
            assert parts.head == message_to_proto(remove_content_from_message(message))
            assert parts.tree == get_object_tree(message)
            assert list(parts.objects) == list(get_all_nested_objects(message))


def test_records_hold_their_entries_where_we_write():
    for record in (ConfigRecord({"a": 1}), MetricRecord({"a": 1}), ArrayRecord(), RecordDict()):
        assert simulation.entries(record) == dict(record)
        record.clear()
        assert simulation.entries(record) == {}
        assert simulation.entries(record.copy()) is not simulation.entries(record)
        assert type(pickle.loads(pickle.dumps(record))) is type(record)


def test_a_simulations_run_and_node_have_the_expected_fields():
    run = simulation.Run.create_empty(3)
    assert {"fab_id", "fab_version", "override_config", "primary_task_id", "federation_id"} <= set(vars(run))
    assert simulation.NodeInfo(node_id=2**63).node_id == 2**63
