"""Reads chat data: cells that hold a list of messages, in the format of OpenAI, transformers or ShareGPT."""

from __future__ import annotations

import dataclasses
import json
import re
from collections.abc import Mapping
from typing import Any

from fl.arrays import I64
from fl.data.tables import Table
from fl.data.texts import normalise_text, read_cells
from fl.errors import TaskError

ROLES = ("system", "user", "assistant", "developer", "tool")

_OTHER_ROLES = {"human": "user", "gpt": "assistant", "function_call": "assistant"}
_OTHER_ROLES |= dict.fromkeys(("function", "observation"), "tool")

_ARGUMENT_KEYS = ("arguments", "parameters", "args", "input")
_OTHER_CALL_KEYS = frozenset({"function", "name", "type", "index", "id", "call_id", "tool_call_id"})

_MESSAGES_AS_TEXT = re.compile(
    r"""\s*(\{\s*["']\w+["']\s*:\s*)?\[\s*\{"""
    r"""(?=.*?["'](content|value)["'])"""
    r""".*?["'](role|from)["']\s*:\s*["'](system|developer|user|human|assistant|gpt)["']""",
    re.DOTALL,
)
"""Matches messages as JSON, or as the Python literal that pandas writes to a CSV file."""

MAX_MESSAGES = 500
"""The longest conversation. Finding its answers takes time proportional to the square of its length."""

FORMAT_HINT = 'write [{"role": "user", "content": "…"}, {"role": "assistant", "content": "…"}]'


@dataclasses.dataclass(frozen=True, slots=True)
class Message:
    """One turn of a conversation."""

    role: str
    content: str
    is_target: bool = False
    """Whether the model is trained on it: an assistant's message, unless its ``weight`` is 0."""
    tool_fields: Mapping[str, Any] = dataclasses.field(default_factory=dict, hash=False, kw_only=True)
    """An assistant's ``tool_calls``, or a result's ``name`` and ``tool_call_id``, as chat templates expect them."""


Conversation = tuple[Message, ...]
"""It ends with a message that the model is trained on."""


class ConversationError(ValueError):
    """An unusable conversation. The text completes "the row holds …", and never quotes the conversation."""


def read_examples(
    table: Table, column: str, rows: I64, *, is_chat: bool, prompt: str | None = None
) -> list[Conversation | str]:
    """Return each cell as a conversation if it is a list, and otherwise as a text; empty if it is missing.

    Args:
        table: Opened with the column as ``nested``.
        column: The column.
        rows: The rows to read.
        is_chat: Whether every cell must be a conversation, so that a text is parsed as JSON.
        prompt: A ``nested`` column that precedes each cell. A row is then a conversation if either holds messages.

    Raises:
        TaskError: If a conversation is invalid. A lenient table returns an empty text instead.
    """
    examples: list[Conversation | str] = []
    prompts = read_cells(table, prompt, rows) if prompt else [None] * len(rows)
    for row, value, start in zip(rows, read_cells(table, column, rows), prompts, strict=True):
        at_fault = column
        try:
            if not prompt:
                examples.append(_example(value, is_chat=is_chat))
                continue
            # In other combinations, the model may be meant to read or write the JSON.
            has_messages = is_chat and looks_like_messages(start)
            is_json = has_messages and looks_like_messages(value)
            is_json_prompt = is_json or (has_messages and _awaits_answer(start))
            if not (is_json_prompt or _is_nested(start) or _is_nested(value)):
                examples.append(_text(value))
                continue
            at_fault = prompt
            turns = _turns(start, "user", is_json=is_json_prompt)
            context = [dataclasses.replace(turn, is_target=False) for turn in turns]
            at_fault = column
            examples.append(_conversation([*context, *_turns(value, "assistant", is_json=is_json)]))
        except ConversationError as err:
            table.reject(refused(table, at_fault, int(row), err, hint=FORMAT_HINT))
            examples.append("")
    return examples


def refused(table: Table, column: str, place: int, err: ConversationError, *, hint: str) -> TaskError:
    """Return the error for a row whose conversation cannot be used."""
    public = f"holds {err},"
    return table.refused(column, place, "cannot be used", f"which holds {err}", public, hint=hint, is_hint_public=True)


def as_plain_text(example: Conversation | str) -> str:
    """Join the contents and tool calls of a conversation's messages."""
    if isinstance(example, str):
        return example
    calls = [call["function"] for message in example for call in message.tool_fields.get("tool_calls", ())]
    return " ".join([*(message.content for message in example), *(json.dumps(call, sort_keys=True) for call in calls)])


def looks_like_messages(value: Any) -> bool:
    return isinstance(value, str) and _MESSAGES_AS_TEXT.match(value) is not None


def _awaits_answer(prompt: Any) -> bool:
    """Whether a prompt is a valid list of messages, of which the last is not the assistant's."""
    try:
        return _messages(prompt)[-1].role != "assistant"
    except ConversationError:
        return False


def tools(value: Any) -> list[Any]:
    """Return the function schemas in a cell of ``task.tools_column``."""
    problem = "a conversation whose task.tools_column is not a JSON list of objects"
    tools = _json(value, problem) if value else []
    if not (isinstance(tools, list) and all(isinstance(tool, dict) for tool in tools)):
        raise ConversationError(problem)
    return [tool if "function" in tool else {"type": "function", "function": tool} for tool in tools]


def _is_nested(value: Any) -> bool:
    return isinstance(value, list | dict | bytes)


def _example(value: Any, *, is_chat: bool) -> Conversation | str:
    if not _is_nested(value):
        value = _text(value)
        if not (is_chat and value.strip()):
            return str(value)
    return _conversation(_messages(value))


def _turns(value: Any, role: str, *, is_json: bool) -> list[Message]:
    """Return a prompt or a completion as messages; a text is one message of ``role``."""
    if is_json or _is_nested(value):
        return _messages(value)
    text = _text(value)
    return [_message({"role": role, "content": text})] if text.strip() else []


def _messages(value: Any) -> list[Message]:
    if isinstance(value, str):
        try:
            value = json.loads(value)
        except (ValueError, RecursionError):
            raise ConversationError("a text that is not a JSON list of messages") from None
    if not isinstance(value, list):
        raise ConversationError("a value that is not a list of messages")
    return [_message(message) for message in value]


def _conversation(messages: list[Message]) -> Conversation:
    if len(messages) > MAX_MESSAGES:
        raise ConversationError(f"more than {MAX_MESSAGES} messages")
    while messages and not messages[-1].is_target:  # they cannot affect the loss
        messages.pop()
    if not messages:
        raise ConversationError("a conversation without an answer of the assistant")
    return tuple(messages)


def _message(fields: Any) -> Message:
    speaker = str(fields.get("role") or fields.get("from")) if isinstance(fields, dict) else ""
    role = _OTHER_ROLES.get(speaker, speaker)
    if role not in ROLES:
        raise ConversationError("a message whose role is not system, developer, user, assistant or tool")
    if fields.get("weight") not in (None, 0, 1):
        raise ConversationError("a message whose weight is not 0 or 1")
    content = fields.get("content" if fields.get("role") else "value")
    calls = fields.get("tool_calls") or fields.get("function_call")
    if speaker == "function_call":
        calls = content
        content = ""
    tool_fields: dict[str, Any] = {}
    if calls and (calls := _json(calls, "a tool call that is not valid JSON")):
        if role != "assistant":
            raise ConversationError("a tool call that is not the assistant's")
        tool_fields["tool_calls"] = [_tool_call(call) for call in (calls if isinstance(calls, list) else [calls])]
        content = content or ""
    if role == "tool":
        tool_fields = {key: _text(fields[key]) for key in ("name", "tool_call_id") if fields.get(key)}
    if isinstance(content, list) and _are_text_parts(content, role):
        content = "".join(part["text"] for part in content)
    if role == "tool" and isinstance(content, dict | list | int | float):
        content = json.dumps(_json(content, "a tool result that is not valid JSON"), ensure_ascii=False)
    if not isinstance(content, str):
        raise ConversationError("a message whose content is not text")
    is_target = role == "assistant" and fields.get("weight") != 0
    if is_target and not (content.strip() or calls):
        raise ConversationError("an empty answer")
    return Message(role, _text(content), is_target, tool_fields=tool_fields)


def _are_text_parts(parts: list[Any], role: str) -> bool:
    if not all(isinstance(part, dict) and isinstance(part.get("text"), str) for part in parts):
        return False
    # A tool may return a list of its own, such as search results with a text.
    return role != "tool" or (bool(parts) and all(part.get("type") == "text" for part in parts))


def _tool_call(call: Any) -> dict[str, Any]:
    """Return a call with its arguments as an object. OpenAI stores them as a text, which templates would quote."""
    function = call.get("function", call) if isinstance(call, dict) else None
    if not (isinstance(function, dict) and isinstance(function.get("name"), str)):
        raise ConversationError("a tool call without a function's name")
    fields = {key: value for part in (call, function) for key, value in part.items() if value is not None}
    candidates = [fields[key] for key in _ARGUMENT_KEYS if key in fields]
    if not candidates and fields.keys() - _OTHER_CALL_KEYS:
        raise ConversationError('a tool call with an unknown key in place of "arguments"')
    problem = "a tool call whose arguments are not a JSON object"
    arguments = _json(next(filter(None, candidates), {}), problem)
    if not isinstance(arguments, dict):
        raise ConversationError(problem)
    identifier = {"id": call["id"]} if call.get("id") else {}
    return identifier | {"type": "function", "function": {"name": function["name"], "arguments": arguments}}


def _json(value: Any, problem: str) -> Any:
    """Parse a value if it is a text, and check that a template can write it as JSON in valid Unicode."""
    try:
        parsed = json.loads(value) if isinstance(value, str) else value
        json.dumps(parsed, ensure_ascii=False).encode()
    except (ValueError, TypeError, RecursionError):
        raise ConversationError(problem) from None
    return parsed


def _text(value: Any) -> str:
    text = normalise_text(value)
    try:
        text.encode()
    except UnicodeEncodeError:  # JSON can escape half of a surrogate pair, which tokenizers reject
        raise ConversationError("a text that is not valid Unicode") from None
    return text
