"""Tokenises a conversation with a model's chat template, and finds the tokens of the assistant's answers.

Most templates have no ``{% generation %}`` markers, and many render a turn differently once another follows it, so
neither transformers' assistant mask nor a comparison of prefixes works in general. Instead, the conversation is
rendered again with one answer replaced by a placeholder: what differs is that answer. The whole text is tokenised once,
as ``apply_chat_template`` does, and character offsets map the answers to tokens.
"""

from __future__ import annotations

import contextlib
import datetime
import json
import os
import re
from collections.abc import Sequence
from typing import Any

from fl.data import data_warnings
from fl.data.conversations import Conversation, ConversationError, Message

TEMPLATE_DATE = datetime.date(2025, 1, 1)
"""The date for templates that write today's date into the prompt, which would make runs irreproducible."""

MODEL_HINT = "use an instruction-tuned model, or put a chat_template.jinja in the model's folder"

_CALLS_AS_TEXT = (
    "the chat template of task.base has no tool calls, so they are trained as JSON in <tool_call> tags; "
    "for another format, put a chat_template.jinja in the model's folder"
)


def missing_support(tokenizer: Any) -> str | None:
    """Return why a tokenizer cannot encode conversations, or ``None`` if it can."""
    if not tokenizer.chat_template:
        return "has no chat template"
    return None if tokenizer.is_fast else "has no tokenizer.json, which chat data needs"


class ChatEncoder:
    """Encodes conversations with one tokenizer."""

    def __init__(self, tokenizer: Any) -> None:
        self._tokenizer = tokenizer
        added = sorted((token for token in tokenizer.get_added_vocab() if token.strip()), key=len, reverse=True)
        any_added = "|".join(map(re.escape, added)) or "(?!)"
        self._added_token = re.compile(rf"\s*(?:{any_added})")
        self._template = str(tokenizer.chat_template)
        self._has_developer = re.search(r"""["']developer["']""", self._template) is not None

    def encode(self, conversation: Conversation, *, tools: Sequence[Any] = ()) -> tuple[list[int], list[bool]]:
        """Return the tokens up to the end of the last answer, and whether each is part of an answer.

        An answer includes its end-of-turn token. If the template has none, the last answer gets the EOS token.
        ``tools`` are the JSON schemas of the functions that the assistant may call.

        Raises:
            ConversationError: If there is no template, or it rejects the conversation or omits a part.
        """
        if why := missing_support(self._tokenizer):
            raise ConversationError(f"a conversation, but the base model {why}")
        messages = [self._as_dict(message) for message in conversation]
        text = self._render(messages, tools)
        self._check_tools(messages, tools, text)
        spans = [self._find_turn(messages, tools, at, text) for at, it in enumerate(conversation) if it.is_target]
        if last_token := self._added_token.search(text, spans[-1][1]):
            text = text[: last_token.end()]
        else:
            text += self._tokenizer.eos_token or ""
        end_of_turn = text[spans[-1][1] :]
        spans = [(start, self._end_of_turn(text, end, end_of_turn)) for start, end in spans]
        encoded = self._tokenizer(text, add_special_tokens=False, return_offsets_mapping=True, verbose=False)
        is_target = [
            any(first < end and stop > start for start, end in spans) for first, stop in encoded["offset_mapping"]
        ]
        if not any(is_target):
            raise ConversationError("a conversation whose answers have no tokens")
        return encoded["input_ids"], is_target

    def _as_dict(self, message: Message) -> dict[str, Any]:
        """Return a message in a form that the template knows."""
        role = "system" if message.role == "developer" and not self._has_developer else message.role
        fields = {"role": role, "content": message.content, **message.tool_fields}
        if "tool_calls" in fields and "tool_calls" not in self._template:
            calls = [json.dumps(call["function"], ensure_ascii=False) for call in fields.pop("tool_calls")]
            tagged = [f"<tool_call>\n{call}\n</tool_call>" for call in calls]
            fields["content"] = "\n".join(filter(None, [message.content, *tagged]))
            data_warnings.warn(_CALLS_AS_TEXT, public=_CALLS_AS_TEXT)
        return fields

    def _check_tools(self, messages: list[dict[str, Any]], tools: Sequence[Any], text: str) -> None:
        """Refuse tools, calls and results that do not affect the rendered ``text``; templates skip unknown fields."""
        if tools and text == self._render(messages, [*tools, *tools]):
            raise ConversationError("a conversation whose task.tools_column the chat template omits")
        for index, message in enumerate(messages):
            changes: list[dict[str, Any]] = []
            if message["role"] == "tool":
                changes.append({"content": message["content"] + "0"})
            if calls := message.get("tool_calls"):
                function = calls[-1]["function"]
                renamed = calls[-1] | {"function": function | {"name": function["name"] + "0"}}
                changes.append({"tool_calls": [*calls[:-1], renamed]})
            for change in changes:
                if text == self._render([*messages[:index], message | change, *messages[index + 1 :]], tools):
                    raise ConversationError("a tool call or result that the chat template omits")

    def _find_turn(
        self, messages: list[dict[str, Any]], tools: Sequence[Any], index: int, text: str
    ) -> tuple[int, int]:
        """As ``_find_answer``, also for a call that its result refers to, or whose turn contains the result."""
        if not any(message["role"] == "tool" for message in messages[index + 1 : index + 2]):
            return self._find_answer(messages, tools, index, text)
        until_call = messages[: index + 1]
        result = messages[index + 1] | {"content": messages[index + 1]["content"] + "0"}
        result_end = _common_length(text, self._render([*until_call, result, *messages[index + 2 :]], tools))
        with contextlib.suppress(ConversationError):
            start, end = self._find_answer(messages, tools, index, text)
            if end < result_end:
                return start, end
        shorter = self._render(until_call, tools)
        start, end = self._find_answer(until_call, tools, index, shorter)
        if not text.startswith(shorter[:end]):
            raise ConversationError("a tool call that the chat template does not separate from its result")
        return start, end

    def _find_answer(
        self, messages: list[dict[str, Any]], tools: Sequence[Any], index: int, text: str
    ) -> tuple[int, int]:
        """Return the range of characters that a message's content and tool calls have in the rendered ``text``."""
        placeholder = "ANSWER0"
        while placeholder in text:
            placeholder += "0" * len(placeholder)
        replaced = [
            *messages[:index],
            {"role": messages[index]["role"], "content": placeholder},
            *messages[index + 1 :],
        ]
        before, found, after = self._render(replaced, tools).partition(placeholder)
        if "tool_calls" in messages[index] and not text.endswith(after):
            after = self._with_end_of_call(text, after)
        # The texts differ earlier if the template moves a part of the answer, such as its reasoning.
        start = _common_length(before, text)
        end = len(text) - len(after)
        if not (found and text.endswith(after) and start < end):
            raise ConversationError("a conversation with an answer that the chat template omits or repeats")
        return start, end

    def _with_end_of_call(self, text: str, after: str) -> str:
        """Replace the end-of-turn token that begins ``after`` by the one with which ``text`` ends a tool call."""
        if usual := self._added_token.match(after):
            rest = after[usual.end() :]
            for token in self._added_token.finditer(text):
                if text[token.end() :].rstrip() == rest.rstrip():
                    return text[token.start() :]
        return after

    def _end_of_turn(self, text: str, end: int, usual: str) -> int:
        """Extend an answer over its end-of-turn token, which in some templates differs from the last turn's."""
        if text.startswith(usual, end):
            return end + len(usual)
        token = self._added_token.match(text, end)
        return token.end() if token else end

    def _render(self, messages: list[dict[str, Any]], tools: Sequence[Any]) -> str:
        options = {"tools": list(tools) or None, "strftime_now": TEMPLATE_DATE.strftime}
        try:
            return str(self._tokenizer.apply_chat_template(messages, tokenize=False, **options))
        except MemoryError:
            raise
        except Exception as err:  # a template may raise anything
            # Only a message that is a literal of the template cannot quote the conversation.
            reason = f" ({err})" if str(err) and str(err) in self._template else ""
            raise ConversationError(f"a conversation that the chat template rejects{reason}") from None


def _common_length(first: str, second: str) -> int:
    return len(first if second.startswith(first) else os.path.commonprefix([first, second]))  # noqa: RUF071
