"""The built-in task ``text``: fine-tunes a language model stored at each site, and sends only LoRA adapters."""

from __future__ import annotations

import dataclasses
import functools
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

import numpy as np
import numpy.typing as npt

from fl.arrays import I64
from fl.config.bounds import Positive, Range, check_bounds
from fl.data import conversations, data_warnings, identities, tables
from fl.data.column_mapping import SiteTask
from fl.data.conversations import Conversation, ConversationError
from fl.data.holdout import DEFAULT, holdout_of
from fl.data.tables import holdout_rows, patients
from fl.data.texts import read_cells, read_texts
from fl.errors import ConfigError, TaskError
from fl.system.files import convert_paths
from fl.system.installation.extras import require
from fl.system.text import counted
from fl.tasks import hub, shards
from fl.tasks.base import Site, Task, weighted_cross_entropy
from fl.tasks.builtin.row_filter import built_in_option, refuse_redefined_options
from fl.tasks.builtin.tabular_split import of_group
from fl.tasks.builtin.truncation import Truncation
from fl.tasks.data.summary import DataSummary, format_error
from fl.tasks.registry import unsupported

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.utils.data import Dataset

    from fl.tasks.export.serving import Examples, ServingModule

_PLACEHOLDER = re.compile(r"\{([\w .-]+)\}")


@dataclasses.dataclass(frozen=True, kw_only=True)
class Text(Task):
    """A table of texts at each site: LoRA fine-tuning of a pretrained language model for classification or generation.

    A site's data is the one table in its data directory, as CSV, JSON Lines, Parquet or Excel file; a site without one
    takes its part of ``path``. It needs the extra ``text``.
    """

    HUB_OPTIONS: ClassVar[tuple[str, ...]] = ("base",)

    base: Path
    """The folder of a Hugging Face model with safetensors weights and its tokenizer, the same at every site.
    Simulations, local checks and ``fl up`` also take a name on the Hub, ``org/model`` or ``org/model@revision``."""

    text: str = "text"
    """The column that holds the texts or, for generation, conversations as lists of messages."""

    classes: tuple[str | int | bool, ...] = ()
    """The values of ``target``, in the order of the model's outputs. Without them, the task is text generation."""

    target: str = "label"
    """The column that holds the class labels."""

    prompt: str | tuple[str, ...] | None = None
    """For generation: a column with the prompt that precedes each text. It is excluded from the loss. With a list of
    columns, each value that is not empty is a paragraph of the prompt. A single column may hold lists of messages."""

    prompt_template: str | None = None
    """The layout of the prompt, with ``{column}`` for each column of ``prompt``."""

    chat: bool | None = None
    """Whether to apply the model's chat template, and compute the loss on the assistant's answers only. ``text`` then
    holds conversations or, with ``prompt``, the answers. Unset: only cells that are lists are conversations."""

    tools_column: str | None = None
    """With ``chat``: a column with the JSON schemas of the functions that each conversation may call."""

    group: str | None = None
    """A column that identifies related rows, such as ``patient_id``; training and evaluation share no group.

    If it is unset, a table is refused if such a column shows a patient in both sets; ``""`` accepts that.
    """

    max_tokens: Annotated[int, Range(at_least=4, at_most=1 << 20)] = 128
    """Maximum sequence length in tokens; longer texts are truncated."""

    truncate: Literal["ends", "middle"] | None = None
    """Where a longer example is cut. ``ends``: at the start of the prompt, then at the end of the text. ``middle``, for
    generation: first inside the longest messages or prompt columns. Unset: ``middle`` with ``prompt`` or ``chat``, and
    otherwise ``ends``."""

    rank: Annotated[int, Range(at_least=1, at_most=1024)] = 8
    """The LoRA rank. The size of an update is proportional to it."""

    alpha: Positive | None = None
    """The LoRA scaling parameter: an adapter's output is scaled by ``alpha / rank``. Unset: twice the rank."""

    lora_factors: Literal["B", "both"] | None = None
    """The trained factors of each adapter ``B @ A``. Unset: ``B``, whose aggregation is exact. ``both`` doubles the
    size of an update, and the product of the averaged factors only approximates the average of the products."""

    target_modules: tuple[str, ...] = ()
    """The linear layers that get an adapter, such as ``["q_proj", "v_proj"]``; unset: peft's choice for the kind of
    model, or all where it has none."""

    keep_head: bool | None = None
    """For classification: whether the head starts from those of the base model's weights that fit, which are then sent
    to the centre. Unset: true with ``run.send_base``; otherwise a site refuses the run if there are such weights."""

    dtype: Literal["float32", "bfloat16"] = "float32"
    """The dtype of the frozen base model; ``bfloat16`` halves its memory. Trained parameters are always float32."""

    path: Path | None = None
    """A table that is partitioned among the sites that have no data directory."""

    centre: Path | None = None
    """A table for centralised evaluation. The centre then needs the base model too."""

    header: tuple[str, ...] | None = None
    """The names of all columns, in order, for tables without a header row."""

    missing_values: tuple[Any, ...] | Mapping[str, Any] | None = None
    """Codes for a missing ``target``, such as ``[-1]``."""

    value_map: Mapping[str, Any] | None = None
    """The values in the file that count as a class, such as ``{ label = { urgent = ["high", "critical"] } }``."""

    missing_target: Literal["refuse", "skip"] | None = None
    """What to do with a row without a class: refuse the table (the default), or skip and count the row."""

    encoding: str | None = None
    """The encoding of text tables, such as ``cp1250``; unset: UTF-8. A byte order mark takes precedence, and
    then a site's own setting."""

    # Helper methods with two leading underscores cannot collide with those of a custom subclass.
    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        refuse_redefined_options(cls)

    def __post_init__(self) -> None:
        convert_paths(self, "base", "path", "centre")
        check_bounds(self, "task.")
        if type(self) is Text:  # a subclass may read several columns itself
            unsupported.check_text_columns({"text": self.text, "target": self.target})
        if len(self.classes) == 1:
            raise ConfigError(
                f"task.classes names only {self.classes[0]}", hint="name two, or none for text generation"
            )
        for key, hint in (("prompt", f"leave one out; {unsupported.NO_PAIRS}"), ("chat", "leave one out")):
            if self.classes and getattr(self, key):
                raise ConfigError(f"task.{key} is for text generation, but task.classes is set", hint=hint)
        cuts_middle = self.truncate == "middle"
        for key, is_unusable, needs in (
            ("keep_head", self.keep_head and not self.classes, "task.classes"),
            ("tools_column", self.tools_column and not self.chat, "task.chat = true"),
            ("truncate", cuts_middle and not (self.prompt or self.chat), "task.prompt or task.chat"),
        ):
            if is_unusable:
                raise ConfigError(f"this value of task.{key} needs {needs}", hint="leave it out", key=f"task.{key}")
        if self.prompt_template is not None:
            named, listed = sorted(set(_PLACEHOLDER.findall(self.prompt_template))), sorted(self._prompt_columns())
            if named != listed or not listed:
                raise ConfigError(
                    f"task.prompt_template has the placeholders {named}, but task.prompt has the columns {listed}",
                    hint="list the columns in task.prompt, and write {column} for each",
                )
        for what, names in (("task.classes names", self._classes()), ("[task] names the column", self._columns())):
            if twice := next((name for name in names if names.count(name) > 1), None):
                raise ConfigError(f"{what} {twice} twice")
        self._reader()

    def model(self) -> nn.Module:
        """Load the base model with adapters; see ``fl.tasks.builtin.lora.Adapted``."""
        _require()
        from fl.tasks.builtin import lora

        return lora.model(self)

    def is_shared(self, name: str, tensor: Tensor) -> bool:
        """Share only the trained factors of each adapter, and the head; buffers belong to the base."""
        return tensor.requires_grad

    def train_data(self, site: Site) -> Dataset[Any]:
        """Return the site's training texts; by default about four fifths."""
        return self._dataset(*self._rows(site, "training"))

    def evaluation_data(self, site: Site) -> Dataset[Any]:
        """Return the site's held-out texts."""
        return self._dataset(*self._rows(site, "evaluation"))

    def centre_data(self) -> Dataset[Any] | None:
        """Return the texts of ``task.centre``."""
        if self.centre is None:
            return None
        table = self._read(self.centre)
        return self._dataset(table, np.arange(table.num_rows))

    def loss(self, model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
        """Return the class or next-token cross entropy; each text has the same weight, regardless of its length."""
        if self.classes:
            return super().loss(model, inputs, targets)
        from fl.tasks.builtin import lora

        return lora.next_token_losses(model(inputs), targets).mean()

    def weighted_loss(self, model: nn.Module, inputs: Tensor, targets: Tensor, weights: Tensor) -> Tensor:
        """Return the weighted cross entropy; text generation does not support class weights."""
        if not self.classes:
            raise TaskError("training.class_weights is set, but task.classes is not", hint="leave it out", public=True)
        return weighted_cross_entropy(model(inputs), targets, weights)

    def metrics(self, outputs: Tensor, targets: Tensor) -> Mapping[str, float]:
        """Return the class or next-token accuracy."""
        return {name: values.mean().item() for name, values in self.record_metrics(outputs, targets).items()}

    def record_metrics(self, outputs: Tensor, targets: Tensor) -> Mapping[str, Tensor]:
        """Return ``metrics`` for each text."""
        if self.classes:
            return {"accuracy": (outputs.argmax(dim=1) == targets).float()}
        from fl.tasks.builtin import lora

        return {"accuracy": lora.next_token_hits(outputs, targets)}

    def check_private(self) -> None:
        """Refuse settings that would select records by value."""
        self._reader().check_private()

    def check_export(self) -> None:
        """Refuse text generation, and a base model that is not on this computer."""
        if not self.classes:
            raise TaskError(
                "cannot export this model: text generation is not supported, only classification",
                hint="use fl model download, and load the file with fl.load_model",
            )
        if not self.base.is_dir():
            raise TaskError(f"task.base: no folder {self.base}", hint="name a copy of the base model with --base DIR")

    def serving_module(self, model: nn.Module) -> ServingModule:
        """Merge the adapters into the base model, in float32."""
        from fl.tasks.builtin import lora
        from fl.tasks.export.serving import Input, ServingModule

        assert isinstance(model, lora.Adapted)
        return ServingModule(
            module=lora.Merged(model),
            inputs=(Input(name=self.text, kind="text", dtype="int64"),),
            target=self.target,
            classes=self.classes,
            examples=self._synthetic_examples,
            parser={"max_tokens": self.max_tokens, "truncation_side": model.tokenizer.truncation_side}
            | ({"header": self.header} if self.header else {}),
            tokenizer=lora.tokenizer_json(model.tokenizer),
        )

    def patients(self, site: Site, part: shards.Part) -> I64 | None:
        """Return the ``task.group`` key of each row in ``part``."""
        if not self.group:
            return None
        table, rows = self._rows(site, part)
        return table.keys(self.group)[rows]

    def person_ids(self, site: Site, part: shards.Part) -> I64 | None:
        """Return the key of each row in ``part`` in the column that identifies people."""
        if (column := site.people_column(self.group)) is None:
            return None
        table, rows = self._rows(site, part)
        return table.keys(column)[rows]

    def source_rows(self, site: Site, part: shards.Part) -> I64:
        """Return the index of each row in ``part`` in the site's table."""
        return self._rows(site, part)[1]

    def used_columns(self) -> tuple[str, ...]:
        """Return the columns of the texts, of their classes or prompts, and ``task.group``."""
        return tuple(self._columns())

    def check_access(self, site: Site) -> None:
        """Also confine ``task.path``, and ``task.base``, whose weights the centre can fetch."""
        site.check_source()
        super().check_access(site)
        hub.check_declared(self.base, site, is_uploaded=bool(self.keep_head))

    def labels(self, source: Path | None) -> I64:
        """Return the class of each text, or 0 for text generation."""
        table = self._read(source)
        return table.codes(self.target, self.classes) if self.classes else np.zeros(table.num_rows, np.int64)

    def example_groups(self, source: Path | None) -> I64 | None:
        """Return the ``task.group`` key of each row."""
        return self._read(source).keys(self.group) if self.group else None

    def example_column(self, source: Path | None, column: str) -> list[str]:
        """Return each row's value in a column that the model does not read."""
        return holdout_rows.read_column(self._reader(), self._source(source), column)

    def write_shard(self, source: Path | None, indices: I64, directory: Path, *, columns: Sequence[str] = ()) -> None:
        """Write rows as a site's table, in the columns that the task names and the given ones."""
        table = holdout_rows.with_verbatim(self._reader(), columns).open(tables.find(self._source(source), "task.path"))
        unnamed = patients.find(self._reader(), table, SiteTask()) if self.group is None else None
        if unnamed and unnamed.column not in columns:  # the site checks its split with it
            columns = [*columns, unnamed.column]
            table = holdout_rows.with_verbatim(self._reader(), columns).open(table.path)
        import pyarrow as pa
        from pyarrow import parquet

        values = {name: table.texts(name) for name in (*self._columns(), *columns)}
        parquet.write_table(pa.table(values).take(indices), directory / "shard.parquet")

    def data_summary(self, site: Site) -> DataSummary:
        """Summarise the texts and classes, count truncated texts, and check that the base model loads."""
        summary = super().data_summary(site)
        if summary.refused:
            return summary
        try:
            sizes = [(it.numel(), it.requires_grad) for it in self.model().parameters()]
        except TaskError as err:
            return dataclasses.replace(summary, refused=(format_error(err),))
        table, rows = self._rows(site, "training")
        inputs, targets, truncation = self.__encode(table, rows)
        in_loss = (
            f"{int((targets >= 0).sum()):,} of their {counted(int((inputs >= 0).sum()), 'token')} count in the loss"
        )
        notes = (
            f"read as: {table.format_description}",
            f"{truncation.cut_rows:,} of {len(rows):,} texts for training exceed task.max_tokens, and are truncated",
            *([] if self.classes else [in_loss]),
            f"{sum(size for size, it in sizes if it):,} of {sum(size for size, _ in sizes):,} parameters are sent",
        )
        groups = len(np.unique(table.keys(key))) if (key := site.id_column(self.group)) else None
        return dataclasses.replace(summary, notes=notes, groups=groups)

    def _synthetic_examples(self, directory: Path) -> Examples:
        """Write a table of synthetic texts, and read it as a site does for evaluation."""
        import pyarrow as pa
        from pyarrow import parquet

        # Different lengths, one of them truncated, with a decomposed accent and a Windows line ending.
        words = ("The", "cafe\u0301", "is", "open", "today,\r\n", "but", "not", "after", "10:30.")
        lengths = (1, 4, 9, 17, self.max_tokens + 1)
        texts = [f"{row} " + " ".join(words[(row + n) % 9] for n in range(lengths[row % 5])) for row in range(60)]
        labels = [self._classes()[row % len(self.classes)] for row in range(len(texts))]
        parquet.write_table(pa.table({self.text: texts, self.target: labels}), directory / "synthetic.parquet")
        reading = dataclasses.replace(self, group=None, header=None, missing_values=None, value_map=None)
        site = Site("export", directory)
        rows = reading.source_rows(site, "evaluation")
        return {self.text: [texts[row] for row in rows]}, reading.evaluation_data(site)

    def _classes(self) -> list[str]:
        return [str(tables.as_text(value)) for value in self.classes]

    def _columns(self) -> list[str]:
        others = [self.target] if self.classes else self._prompt_columns()
        return [self.text, *filter(None, (*others, self.tools_column, self.group))]

    def _prompt_columns(self) -> list[str]:
        return list(filter(None, [self.prompt] if isinstance(self.prompt, str) else self.prompt or ()))

    def __message_columns(self) -> list[str]:
        """Return the columns that may hold lists of messages."""
        prompts = self._prompt_columns()
        if self.classes or self.chat is False or self.prompt_template is not None or len(prompts) > 1:
            return []
        return [self.text, *prompts]

    def _read(self, path: Path | None) -> tables.Table:
        table = holdout_rows.open_shared(self._reader(), DEFAULT, self._source(path))
        self.__check_one_label(table)
        return table

    def __check_one_label(self, table: tables.Table) -> None:
        """Refuse a column of lists, which only the reader of Parquet files returns."""
        import pyarrow as pa

        if self.classes and pa.types.is_nested(table.texts(self.target).type):
            what = f"column {self.target} holds lists or objects"
            hint = unsupported.ONE_LABEL
            raise TaskError(f"{table.path}: {what}", hint=hint, public=f"{what}; {hint}")

    def _source(self, path: Path | None) -> Path:
        if (path := path or self.path) is None:
            raise TaskError(
                "the task text has no table", hint="give the site a data directory, or set task.path", public=True
            )
        return path

    def _reader(self, site: Site | None = None) -> tables.Reader:
        site = site or Site("centre")
        values = [name for name in self._columns() if name != self.group]
        site.access.check_group(self.group, site.task)
        site.access.check_columns(values, (), site.task)
        keys = [name] if (name := site.id_column(self.group)) else []
        listed = {self.target: self.classes} if self.classes else {}
        return tables.Reader(
            columns=[*values, *keys],
            keys=keys,
            access=site.access,
            target=self.target if self.classes else None,
            verbatim=[name for name in (*values, *keys) if name not in listed],
            texts=[name for name in values if name not in listed],
            nested=[*self.__message_columns(), *filter(None, [self.tools_column])],
            listed=listed,
            encoding=built_in_option(self, "encoding"),
            header=self.header,
            missing_values=self.missing_values,
            value_map=self.value_map,
            missing_target=self.missing_target,
        )

    def _rows(self, site: Site, part: shards.Part) -> tuple[tables.Table, I64]:
        site.check_source()
        holdout = holdout_of(site.split)
        if site.data_dir is None:
            table = holdout_rows.open_shared(self._reader(site), holdout, self._source(None))
        else:
            table = holdout_rows.open_site(self._reader(site), holdout, site.data_dir, site.id, site.task)
        self.__check_one_label(table)
        keys = table.keys(column) if (column := site.split_column(self.group)) else None
        site_rows = np.arange(table.num_rows) if site.data_dir else shards.partition(table.num_rows, site, groups=keys)
        if site.access.invalid_rows == "skip":
            site_rows = site_rows[~self._are_blank(table, site_rows)]
        groups = None if keys is None else keys[site_rows]
        identify = functools.partial(self._identities, table, site_rows, site)
        is_test = holdout_rows.is_test(table, holdout, site_rows)
        parts = shards.select(
            len(site_rows), site, part, where=table.path, groups=groups, keys=identify, is_test=is_test
        )
        if self.group is None and not site.secret and site.split != "position":
            reader = holdout_rows.with_column(self._reader(site), holdout)
            if unnamed := patients.find(reader, table, site.task):
                unnamed.check_disjoint(site_rows[parts["training"]], site_rows[parts["evaluation"]])
        return table, site_rows[parts[part]]

    def _identities(self, table: tables.Table, rows: I64, site: Site) -> identities.Identities:
        """Identify rows for the split by their group, or by their prompt and text, ignoring whitespace."""
        reader = self._reader(site)
        reading = f"{reader.settings(reader.columns)} {self.text!r} {self.prompt!r} {self.chat}"
        hashes = functools.cache(lambda: self.__hash_examples(table, rows))
        if key := site.split_column(self.group):
            found = of_group(table, key, rows)
        else:
            labels_N = table.codes(self.target, self.classes)[rows] if self.classes else np.zeros(len(rows), np.int64)
            found = identities.of_content(hashes(), labels_N, private=self if site.secret else None)
        return dataclasses.replace(found, recognise=lambda: ([hashes()], reading))

    def __hash_examples(self, table: tables.Table, rows: I64) -> identities.U64:
        examples = self._examples(table, rows)
        pairs = zip(self.__prompt_values(table, rows, examples), examples, strict=True)
        texts = (" ".join([*prompt, conversations.as_plain_text(example)]) for prompt, example in pairs)
        return identities.hash_texts(" ".join(text.split()) for text in texts)

    def _are_blank(self, table: tables.Table, rows: I64) -> npt.NDArray[np.bool_]:
        """Return a mask of the rows without a text or a valid class, which only a lenient table has."""
        is_blank = np.array([isinstance(it, str) and not it.strip() for it in self._examples(table, rows)], np.bool_)
        return is_blank | (table.codes(self.target, self.classes)[rows] == tables.BLANK) if self.classes else is_blank

    def _dataset(self, table: tables.Table, rows: I64) -> Dataset[Any]:
        _require()
        from torch.utils.data import TensorDataset

        inputs, targets, _ = self.__encode(table, rows)
        return TensorDataset(inputs, targets)

    def __encode(self, table: tables.Table, rows: I64) -> tuple[Tensor, Tensor, Truncation]:
        import torch

        from fl.tasks.builtin import lora

        examples = self._examples(table, rows)
        for row, example in zip(rows, examples, strict=True):
            if isinstance(example, str) and not example.strip():
                table.reject(table.empty(self.text, int(row), hint="fill it, or delete the row"))
        texts = [it if isinstance(it, str) and it.strip() else "." for it in examples]  # a blank row needs a token too
        prompts = self.__prompt_values(table, rows, examples)
        truncation = Truncation(len(rows))
        if self.classes:
            targets = torch.from_numpy(table.codes(self.target, self.classes)[rows])
            inputs = lora.tokens(self.base, texts, self.max_tokens)
            if full := [texts[at] for at in np.flatnonzero(inputs[:, -1].numpy() >= 0)]:
                for tokens in lora.encoded(lora.tokenizer(self.base), full, None):
                    truncation.add_text(len(tokens), self.max_tokens)
        else:
            joined = list(map(self.__join_prompt, prompts))
            inputs, targets = lora.continuations(self.base, joined, texts, self.max_tokens)
            filled = [text if isinstance(it, str) else it for it, text in zip(examples, texts, strict=True)]
            self.__encode_singly(table, rows, filled, prompts, (inputs, targets), truncation)
        if table.is_lenient:
            targets[torch.from_numpy(self._are_blank(table, rows))] = lora.IGNORE_INDEX
            return inputs, targets, truncation
        self.__check_raw_messages(examples, prompts)
        rule = self.truncate
        if self.prompt or not all(isinstance(example, str) for example in examples):
            truncation.check_prompts(table.path, rule)
        elif rule is None:
            truncation.warn_of_texts(table.path, int((inputs >= 0).sum()))
        return inputs, targets, truncation

    def __check_raw_messages(self, examples: Sequence[Conversation | str], prompts: Sequence[Sequence[str]]) -> None:
        if self.classes or self.chat is False or (self.chat and self.prompt_template is not None):
            return
        columns = {self.text: examples}
        for column in self.__message_columns()[1:]:
            columns[column] = [values[0] for values in prompts]
        fix = "set task.chat = true, or false if that is intended"
        if self.chat:
            fix = "store prompt and answer as JSON lists of messages, or set task.prompt_template if that is intended"
        for column, cells in columns.items():
            num_conversations = sum(map(conversations.looks_like_messages, cells))
            effect = "write their JSON, including the user's words" if column == self.text else "read their JSON"
            problem = f"column {column} holds conversations as text, so the model is trained to {effect}"
            if 2 * num_conversations > len(cells):
                data_warnings.refuse(problem, public=problem, hint=fix, key="task.chat")
            elif num_conversations:  # a text may quote one
                data_warnings.warn(f"{problem}; {fix}", public=f"{problem}; {fix}")

    def _examples(self, table: tables.Table, rows: I64) -> Sequence[Conversation | str]:
        if not self.__message_columns():
            return read_texts(table, self.text, rows)
        prompt = next(iter(self._prompt_columns()), None)
        return conversations.read_examples(table, self.text, rows, is_chat=bool(self.chat), prompt=prompt)

    def __prompt_values(
        self, table: tables.Table, rows: I64, examples: Sequence[Conversation | str]
    ) -> list[list[str]]:
        """Return each row's texts in the prompt's columns; empty ones for a conversation, which includes its prompt."""
        columns = self._prompt_columns()
        values = [[""] * len(columns) for _ in rows]
        places = [at for at, example in enumerate(examples) if isinstance(example, str)]
        for index, column in enumerate(columns):
            for at, text in zip(places, read_texts(table, column, rows[places]), strict=True):
                values[at][index] = text
        return values

    def __join_prompt(self, texts: Sequence[str]) -> str:
        return self._prompt(dict(zip(self._prompt_columns(), texts, strict=True)))

    def _prompt(self, values: Mapping[str, str]) -> str:
        if self.prompt_template is not None:
            return _PLACEHOLDER.sub(lambda found: values[found[1]], self.prompt_template)
        if isinstance(self.prompt, str):
            return "".join(values.values())
        paragraphs = [value for value in values.values() if value.strip()]
        return "\n\n".join(paragraphs if self.chat else [*paragraphs, ""])

    def __encode_singly(
        self,
        table: tables.Table,
        rows: I64,
        examples: Sequence[Conversation | str],
        prompts: Sequence[Sequence[str]],
        tensors: tuple[Tensor, Tensor],
        truncation: Truncation,
    ) -> None:
        """Overwrite the inputs and targets of conversations and of shortened prompts, and count what is truncated."""
        from fl.tasks.builtin import chat, lora
        from fl.tasks.builtin.generation import ExampleEncoder

        inputs, targets = tensors
        is_pair = bool(self.chat and self.prompt)
        is_chat_N = np.array([is_pair or not isinstance(example, str) for example in examples], np.bool_)
        places = np.flatnonzero(is_chat_N | (inputs[:, -1].numpy() >= 0)).tolist()
        if not places:
            return
        tokenizer = lora.tokenizer(self.base)
        encoder = ExampleEncoder(
            tokenizer=tokenizer,
            max_tokens=self.max_tokens,
            is_chat=is_pair,
            cuts_middle=self.truncate == "middle",
            join_prompt=self.__join_prompt,
            truncation=truncation,
        )
        tools_column = self.tools_column
        tools = read_cells(table, tools_column, rows) if tools_column else [None] * len(rows)
        hint = chat.MODEL_HINT if chat.missing_support(tokenizer) else "correct the row, or use another chat template"
        for at in places:
            try:
                encoded = encoder.encode(examples[at], prompts[at], conversations.tools(tools[at]))
                if is_chat_N[at] or encoder.cuts_middle:
                    inputs[at], targets[at] = encoded
            except ConversationError as err:
                table.reject(conversations.refused(table, self.text, int(rows[at]), err, hint=hint))
                targets[at] = lora.IGNORE_INDEX
        # The base's digest cannot include the template, because it is computed without the data.
        if self.chat is None and is_chat_N.any():
            advice = f"column {self.text} holds conversations; set task.chat = true, so that sites compare templates"
            data_warnings.warn(advice, public=advice)


def _require() -> None:
    require("torch")
    require("transformers", "peft", extra="text")
