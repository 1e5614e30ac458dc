"""Encodes the examples of text generation that are conversations, or that do not fit ``task.max_tokens``."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor

from fl.data.conversations import Conversation, Message
from fl.tasks.builtin import chat, lora
from fl.tasks.builtin.truncation import Encoded, Truncation, shorten


@dataclasses.dataclass(kw_only=True)
class ExampleEncoder:
    """Encodes one example at a time, and counts its losses in ``truncation``."""

    tokenizer: Any
    max_tokens: int
    is_chat: bool
    """Whether a prompt and its text form a conversation."""
    cuts_middle: bool
    join_prompt: Callable[[Sequence[str]], str]
    """Builds the prompt from the values of its columns."""
    truncation: Truncation

    def encode(self, example: Conversation | str, prompt: Sequence[str], tools: Sequence[Any]) -> tuple[Tensor, Tensor]:
        """Return the inputs and targets of a conversation, or of a text with the columns of its prompt.

        Raises:
            ConversationError: If the chat template cannot render it.
        """
        parts = prompt if isinstance(example, str) else [turn.content for turn in example if not turn.is_target]
        encode = functools.partial(self._encode_whole, example, tools)
        tokens, is_target = encode(parts)
        self.truncation.add_text(len(tokens), self.max_tokens)
        included = slice(None)
        if self.cuts_middle and len(tokens) > self.max_tokens:
            lengths = [len(self._tokens(part)) for part in parts]
            tokens, is_target = shorten(parts, lengths, encode, self.max_tokens)
            if any(is_target[: self.max_tokens]):
                included = slice(self.max_tokens)
            else:  # no answer would remain, so the start has to go after all
                self.truncation.lost_starts += 1
        bos_token = self.tokenizer.bos_token_id
        inputs_T, targets_T = lora.truncate_conversation(
            tokens[included], is_target[included], self.max_tokens, bos_token
        )
        if parts or not isinstance(example, str):
            self.truncation.add_answers(is_target, int((targets_T != lora.IGNORE_INDEX).sum()))
        return inputs_T, targets_T

    @functools.cached_property
    def _chat(self) -> chat.ChatEncoder:
        return chat.ChatEncoder(self.tokenizer)

    def _encode_whole(self, example: Conversation | str, tools: Sequence[Any], parts: Sequence[str]) -> Encoded:
        if not isinstance(example, str):
            contents = iter(parts)
            turns = [turn if turn.is_target else dataclasses.replace(turn, content=next(contents)) for turn in example]
            return self._chat.encode(tuple(turns), tools=tools)
        prompt = self.join_prompt(parts)
        if self.is_chat:
            conversation = (Message("user", prompt), Message("assistant", example, is_target=True))
            return self._chat.encode(conversation, tools=tools)
        start, end = lora.start_and_end(self.tokenizer)
        context = start + self._tokens(prompt)
        answer = self._tokens(example) + end
        return context + answer, [False] * len(context) + [True] * len(answer)

    def _tokens(self, text: str) -> list[int]:
        return list(self.tokenizer(text, add_special_tokens=False, verbose=False)["input_ids"])
