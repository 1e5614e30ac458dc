"""LoRA fine-tuning of a Hugging Face model for the task ``text``, with peft.

An adapter adds ``B @ A`` to a frozen weight (LoRA, Hu et al. 2022). By default ``A`` is frozen too, and only ``B`` is
trained (FFA-LoRA, Sun et al. 2024), so that averaging the sites' ``B`` averages the products exactly. If both factors
are trained, each is averaged separately, and ``mean(B) @ mean(A)`` differs from ``mean(B @ A)`` by the covariance of
the factors across sites.

The run file names the model's folder, so nothing in it may be executed: weights must be safetensors, and remote code is
never imported. Written for transformers 5.17 and peft 0.22.

Shape letters: N texts, T tokens, C classes, V words of the vocabulary.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Protocol

import numpy as np
import peft
import torch
from torch import Tensor, nn
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, AutoTokenizer
from transformers.pytorch_utils import Conv1D

from fl import seeding
from fl.data.tables import as_text
from fl.errors import TaskError
from fl.tasks import hub
from fl.tasks.builtin import chat
from fl.tasks.builtin.pooler import ClassifierWithPooler

IGNORE_INDEX = -100
"""Marks padding in inputs, and positions without a label in targets. Cross entropy ignores this index."""

_LOCAL = {"local_files_only": True, "trust_remote_code": False}
_TOKENISER_BATCH = 1024
"""The number of texts that are tokenised at a time."""


class Adapted(nn.Module):
    """A model with adapters; maps tokens ``(N, T)`` to class logits ``(N, C)`` or token logits ``(N, longest, V)``.

    Attributes:
        peft: The ``PeftModel``, for ``generate``, ``save_pretrained`` and a ``Trainer``.
        tokenizer: The base model's tokenizer.
    """

    def __init__(self, adapted: Any, tokenizer: Any, settings: bytes) -> None:
        super().__init__()
        self.peft, self.tokenizer = adapted, tokenizer
        self._has_discarded_head = False
        # Makes the base's digest depend on the vocabulary and the configuration, not only on the weights.
        self.register_buffer("settings", torch.tensor(list(hashlib.sha256(settings).digest()), dtype=torch.float32))

    def forward(self, tokens_NT: Tensor) -> Tensor:
        """Return the logits as float32."""
        scores: Tensor = self.peft(**self._arguments(tokens_NT)).logits
        return scores.float()

    def collate(self, examples: Sequence[tuple[Tensor, Tensor]]) -> dict[str, Tensor]:
        """Collate examples into the arguments of ``peft``; usable as the ``data_collator`` of a ``Trainer``."""
        tokens_NT, targets = (torch.stack(part) for part in zip(*examples, strict=True))
        arguments = self._arguments(tokens_NT)
        labels = targets if targets.dim() == 1 else targets[:, : arguments["input_ids"].shape[1]]
        return arguments | {"labels": labels.long()}

    def _arguments(self, tokens_NT: Tensor) -> dict[str, Tensor]:
        tokens_NT = tokens_NT[:, : int((tokens_NT != IGNORE_INDEX).sum(dim=1).max())].long()
        is_token_NT = tokens_NT != IGNORE_INDEX
        padded_NT = tokens_NT.where(is_token_NT, self.peft.config.pad_token_id)
        return {"input_ids": padded_NT, "attention_mask": is_token_NT.long()}


class Merged(nn.Module):
    """A classifier with its adapters merged into the base, for export. ``Adapted`` cannot be traced.

    Args:
        adapted: The trained model, which is modified.
    """

    def __init__(self, adapted: Adapted) -> None:
        super().__init__()
        self.model = adapted.peft.float().merge_and_unload()

    def forward(self, input_ids: Tensor, attention_mask: Tensor) -> Tensor:
        """Map tokens ``(N, T)``, padded on the right with any token, to logits ``(N, C)``."""
        padded_NT = input_ids.where(attention_mask != 0, self.model.config.pad_token_id)
        logits_NC: Tensor = self.model(input_ids=padded_NT, attention_mask=attention_mask).logits
        return logits_NC


class Options(Protocol):
    """The options of the task ``text`` that determine its model."""

    @property
    def base(self) -> Path: ...
    @property
    def classes(self) -> Sequence[object]: ...
    @property
    def max_tokens(self) -> int: ...
    @property
    def rank(self) -> int: ...
    @property
    def alpha(self) -> float | None: ...
    @property
    def target_modules(self) -> Sequence[str]: ...
    @property
    def dtype(self) -> str: ...
    @property
    def chat(self) -> bool | None: ...
    @property
    def lora_factors(self) -> str | None: ...
    @property
    def keep_head(self) -> bool | None: ...


def model(task: Options) -> Adapted:
    """Load the base model and add new adapters and, for classification, a head, seeded from torch's generator.

    Raises:
        TaskError: If the base cannot be read, or does not fit the task's options.
    """
    words = tokenizer(task.base)
    keep_head = task.keep_head
    is_chat = task.chat
    trains_a = task.lora_factors == "both"
    if is_chat and (why := chat.missing_support(words)):
        raise TaskError(f"task.chat is set, but the model in {task.base} {why}", hint=chat.MODEL_HINT, public=True)
    base, missing = _pretrained(task)
    base.config.use_cache = False
    base.config.pad_token_id = next((it for it in (words.pad_token_id, words.eos_token_id) if it is not None), 0)
    longest = min(words.model_max_length, getattr(base.config, "max_position_embeddings", None) or math.inf)
    if task.max_tokens > longest:
        raise TaskError(
            f"task.max_tokens is {task.max_tokens}, but the base model accepts at most {longest}", public=True
        )
    heads = [name for name, it in base.named_children() if task.classes and it is not base.base_model and _layers(it)]
    pretrained_head = {
        f"{head}.{name}" for head in heads for name, _ in base.get_submodule(head).named_parameters()
    } - missing
    if keep_head:
        _check_class_order(task, base.config)
    config = peft.LoraConfig(
        task_type="SEQ_CLS" if task.classes else "CAUSAL_LM",
        r=task.rank,
        lora_alpha=task.alpha or 2 * task.rank,
        target_modules=_targets(task, base),
        modules_to_save=list(heads) or None,  # a copy, because peft 0.18 appends to it
        fan_in_fan_out=any(isinstance(module, Conv1D) for module in base.modules()),
    )
    adapted = peft.get_peft_model(base, config)
    if task.classes and any(".pooler." in name for name in missing):
        adapted.__class__ = ClassifierWithPooler
    for name, parameter in adapted.named_parameters():
        if ".lora_A." in name:
            _initialise(name, parameter.requires_grad_(trains_a))
        elif parameter.requires_grad and ".lora_B." not in name:
            parameter.data = parameter.data.float()  # small steps are lost in 16 bits
            name_in_base = name.removeprefix("base_model.model.").replace(".modules_to_save.default", "")
            if not (keep_head and name_in_base in pretrained_head):  # by default, no weights of a site's files are sent
                _initialise(name, parameter)
                if parameter.dim() == 1 and name.endswith(".weight"):  # the scale of a normalisation layer
                    parameter.data.fill_(1)
        elif ".original_module." in name:
            parameter.data.zero_()  # peft's unused copy of the head, whose random bits differ between processors
    for head in heads:
        base.get_submodule(head).register_forward_pre_hook(lambda _, inputs: tuple(it.float() for it in inputs))
    settings = [json.loads((task.base / "config.json").read_bytes()), words.get_vocab()]
    if is_chat:
        settings.append(words.chat_template)
    result = Adapted(adapted, words, json.dumps(settings, sort_keys=True).encode())
    result._has_discarded_head = keep_head is None and bool(pretrained_head)
    return result


def tokenizer(folder: Path) -> Any:
    """Load the tokenizer of a base model.

    Raises:
        TaskError: If there is none.
    """
    with hub.reading(folder):
        found = AutoTokenizer.from_pretrained(folder, **_LOCAL)
    if len(found) <= len(found.all_special_ids):  # transformers' stub for missing files
        raise TaskError(f"task.base: {folder} has no tokenizer", hint="put its tokenizer.json there", public=True)
    return found


def tokenizer_json(words: Any) -> str:
    """Serialise a tokenizer for the ``tokenizers`` library.

    Raises:
        TaskError: If the tokenizer is implemented in Python.
    """
    if not hasattr(words, "backend_tokenizer"):
        raise TaskError(
            f"cannot export this model: its {type(words).__name__} has no implementation in the tokenizers library",
            hint="use a base model with a tokenizer.json",
        )
    return str(words.backend_tokenizer.to_str())


def tokens(folder: Path, texts: Sequence[str], max_tokens: int) -> Tensor:
    """Tokenise texts for classification, truncated to ``max_tokens``: int32, shape ``(N, max_tokens)``."""
    words, tokens_NT = tokenizer(folder), np.full((len(texts), max_tokens), IGNORE_INDEX, np.int32)
    for row_T, found in zip(tokens_NT, encoded(words, texts, max_tokens), strict=True):
        row_T[: len(found)] = found
    return torch.from_numpy(tokens_NT)


def continuations(folder: Path, prompts: Sequence[str], texts: Sequence[str], max_tokens: int) -> tuple[Tensor, Tensor]:
    """Tokenise each prompt, text and end token. Return the inputs, and targets in which the prompt is masked out.

    To fit ``max_tokens``, the prompt is first truncated from the left, to no less than half of that, and then the text
    from the right.
    """
    words = tokenizer(folder)
    tokens_NT, targets_NT = np.full((2, len(texts), max_tokens), IGNORE_INDEX, np.int32)
    start, end = start_and_end(words)
    prompt_tokens = encoded(words, prompts, None, special=False)
    for row, (prompt, text) in enumerate(
        zip(prompt_tokens, encoded(words, texts, max_tokens, special=False), strict=True)
    ):
        max_prompt_tokens = max(max_tokens // 2, max_tokens - len(text) - len(end)) - len(start)
        context_tokens = [*start, *prompt[-max_prompt_tokens:]]
        sequence = [*context_tokens, *text, *end][:max_tokens]
        tokens_NT[row, : len(sequence)] = sequence
        targets_NT[row, len(context_tokens) : len(sequence)] = sequence[len(context_tokens) :]
    return torch.from_numpy(tokens_NT), torch.from_numpy(targets_NT)


def truncate_conversation(
    sequence: Sequence[int], is_target: Sequence[bool], max_tokens: int, bos_token: int | None
) -> tuple[Tensor, Tensor]:
    """Fit an encoded conversation into inputs and targets of shape ``(max_tokens,)``.

    As in ``continuations``, the context before the first answer is truncated from the left, to no less than half of
    ``max_tokens``, and then the rest from the right. Some target tokens therefore always remain.
    """
    first = [*is_target, True].index(True)
    start = int(first > 0 and sequence[0] == bos_token)
    context = max(max_tokens // 2, max_tokens - (len(sequence) - first))
    included = [*range(start), *range(max(start, first - context + start), len(sequence))][:max_tokens]
    tokens_T, targets_T = torch.full((2, max_tokens), IGNORE_INDEX, dtype=torch.int32)
    tokens_T[: len(included)] = torch.tensor([sequence[at] for at in included])
    targets_T[: len(included)] = torch.tensor([sequence[at] if is_target[at] else IGNORE_INDEX for at in included])
    return tokens_T, targets_T


def next_token_losses(scores_NTV: Tensor, targets_NT: Tensor) -> Tensor:
    """Return each text's mean cross entropy over its target tokens, shape ``(N,)``."""
    next_NT = _next(targets_NT, scores_NTV.shape[1])
    losses = nn.functional.cross_entropy(scores_NTV.flatten(0, 1), next_NT.flatten(), reduction="none")
    return losses.view_as(next_NT).sum(dim=1) / (next_NT != IGNORE_INDEX).sum(dim=1).clamp(min=1)


def next_token_hits(scores_NTV: Tensor, targets_NT: Tensor) -> Tensor:
    """Return each text's next-token accuracy, shape ``(N,)``."""
    next_NT = _next(targets_NT, scores_NTV.shape[1])
    return (scores_NTV.argmax(dim=2) == next_NT).sum(dim=1) / (next_NT != IGNORE_INDEX).sum(dim=1).clamp(min=1)


def _next(targets_NT: Tensor, longest: int) -> Tensor:
    return nn.functional.pad(targets_NT[:, 1:longest].long(), (0, 1), value=IGNORE_INDEX)


def start_and_end(words: Any) -> tuple[list[int], list[int]]:
    """Return the special tokens before a prompt and after its text."""
    start = [token for token in words("")["input_ids"][:1] if token == words.bos_token_id]
    return start, [] if words.eos_token_id is None else [words.eos_token_id]


def encoded(words: Any, texts: Sequence[str], most: int | None, *, special: bool = True) -> Iterator[list[int]]:
    for start in range(0, len(texts), _TOKENISER_BATCH):
        batch = list(texts[start : start + _TOKENISER_BATCH])
        options = {"truncation": most is not None, "max_length": most, "add_special_tokens": special}
        yield from words(batch, verbose=False, **options)["input_ids"]


def _pretrained(task: Options) -> tuple[Any, set[str]]:
    """Return the base model, and the names of the tensors that its files lack or have in another shape."""
    kind = AutoModelForSequenceClassification if task.classes else AutoModelForCausalLM
    options: dict[str, Any] = {"dtype": getattr(torch, task.dtype), "use_safetensors": True, **_LOCAL}
    if task.classes:
        options |= {"num_labels": len(task.classes), "ignore_mismatched_sizes": True}
    with hub.reading(task.base):
        base, loaded = kind.from_pretrained(task.base, output_loading_info=True, **options)
    if not task.classes and {module.is_causal for module in base.modules() if hasattr(module, "is_causal")} == {False}:
        raise TaskError(
            f"task.base is a {base.config.model_type} model, which is an encoder and cannot generate text",
            hint="set task.classes, or use a causal language model",
            public=True,
        )
    missing = {*loaded["missing_keys"], *(entry[0] for entry in loaded["mismatched_keys"])}
    for name in sorted(missing):
        if ".pooler." in name:  # BERT checkpoints that were trained without a pooler lack it
            _initialise(name, base.get_parameter(name))
        elif not task.classes or name.startswith(f"{base.base_model_prefix}."):
            raise TaskError(
                f"task.base: {task.base} lacks the weights {name}", hint="copy the model again", public=True
            )
    return base, missing


def _check_class_order(task: Options, config: Any) -> None:
    """Refuse to keep a classifier that has one of the task's classes at another output."""
    labels = [str(label).casefold() for _, label in sorted(config.id2label.items())]
    for index, value in enumerate(task.classes):
        name = str(as_text(value)).casefold()
        if name in labels and labels[index] != name:
            raise TaskError(
                f"task.keep_head is set, but {value} is class {index} in task.classes and {labels.index(name)} in the "
                "base model",
                hint="list task.classes in the order of id2label in the model's config.json",
                public=True,
                key="task.classes",
            )


def _layers(module: nn.Module) -> list[str]:
    return [name for name, layer in module.named_modules() if isinstance(layer, nn.Linear | Conv1D)]


def _targets(task: Options, base: Any) -> list[str]:
    """Return the full names of the layers that get an adapter. peft alone would ignore a misspelt name."""
    usual = peft.utils.TRANSFORMERS_MODELS_TO_LORA_TARGET_MODULES_MAPPING.get(base.config.model_type)
    layers = [f"{base.base_model_prefix}.{name}" for name in _layers(base.base_model)]
    for target in task.target_modules:
        if not any(name.endswith(f".{target}") for name in layers):
            available = ", ".join(sorted({name.rpartition(".")[2] for name in layers}))
            raise TaskError(
                f"task.target_modules names {target}, which is not a linear layer of the base model",
                hint=f"it has {available}",
                public=True,
            )
    ends = tuple(f".{target}" for target in task.target_modules or usual or ())
    return [name for name in layers if name.endswith(ends)] or layers


def _initialise(name: str, parameter: Tensor) -> None:
    """Initialise like torch's linear layers, but from integers, so that the result is bit-identical on every CPU."""
    steps = seeding.generator(torch.initial_seed(), name).integers(-(2**15), 2**15, parameter.shape)
    parameter.data.copy_(torch.from_numpy(steps / 2**15 / math.sqrt(parameter.shape[-1]) * (parameter.dim() > 1)))
