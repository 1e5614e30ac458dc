"""Chat data and prompts of the task text, on a tiny language model with a byte-level tokenizer."""

import csv
import dataclasses
import json
import runpy
import shutil
import tomllib

import numpy as np
import pytest
import torch

from fl import Text, disclosure
from fl.config import to_dict
from fl.data import data_warnings
from fl.data.holdout import Holdout
from fl.errors import ConfigError, FaultError, TaskError
from fl.policy.owner_policy import OwnerPolicy
from fl.tasks import Site, TrainingConfig, create, load_model
from fl.tasks.trainer.loop import initial_arrays
from fl.tasks.weights.frozen import BaseMismatchError
from simulations import Scenario, simulate
from tests.support.pages import ROOT
from tests.support.pretrained import pretrained
from tests.support.text_tables import write_rows

EACH = "{% for m in messages %}"
CHATML = EACH + "<s>{{ m.role }}\n{{ m.content }}<end>\n{% endfor %}"
ROWS = [
    [
        {"role": "system", "content": "Be brief."},
        {"role": "user", "content": f"Bed {n}? Say: Ward A."},
        {"role": "assistant", "content": "Ward A."},
        {"role": "user", "content": "ANSWER0 und Café?"},
        {"role": "assistant", "content": " Im Café ☕\n"},
    ]
    for n in range(30)
]
SITE, CPU = Site("ward"), TrainingConfig(device="cpu")


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    import tokenizers
    import transformers as hf

    folder = tmp_path_factory.mktemp("chat")
    words = tokenizers.ByteLevelBPETokenizer()
    contents = [message["content"] for message in ROWS[0]]
    words.train_from_iterator(contents * 2, special_tokens=["<s>", "</s>", "<end>", "<return>"], show_progress=False)
    tokenizer = hf.PreTrainedTokenizerFast(tokenizer_object=words._tokenizer, bos_token="<s>", eos_token="</s>")
    tokenizer.chat_template = CHATML
    tokenizer.save_pretrained(folder)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    torch.manual_seed(1)
    config = hf.LlamaConfig(vocab_size=len(tokenizer), initializer_range=0.2, **sizes)
    hf.LlamaForCausalLM(config).save_pretrained(folder)
    return folder


def with_template(base, tmp_path, template):
    copy = shutil.copytree(base, tmp_path / "base")
    file = copy / "chat_template.jinja"
    file.write_text(template) if template else file.unlink()
    return copy


def write(path, conversations):
    path.write_text("\n".join(json.dumps({"messages": it}) for it in conversations))
    return path


def chat_task(base, path, **more):
    return create("text", {"base": base, "path": path or "unused", "text": "messages", "chat": True} | more)


def first_example(task):
    """Return the tokens and the targets of the table's first row, without padding."""
    tokens, targets = task.with_options({"centre": task.path}).centre_data()[0]
    return tokens[tokens >= 0], targets[tokens >= 0]


def decoded(task):
    """Return the first row as a text, with the tokens that count in the loss in square brackets."""
    from fl.tasks.builtin.lora import tokenizer

    tokens, targets = first_example(task)
    assert torch.equal(targets[targets >= 0], tokens[targets >= 0])
    is_target, lengths = (targets >= 0).unique_consecutive(return_counts=True)
    parts = map(tokenizer(task.base).decode, tokens.split(lengths.tolist()))
    return "".join(f"[{part}]" if counts else part for part, counts in zip(parts, is_target, strict=True))


@pytest.mark.extended
@pytest.mark.parametrize("name", [None, "HuggingFaceTB/SmolLM2-135M-Instruct"])
@pytest.mark.download
def test_the_mask_is_that_of_transformers_for_the_template_with_generation_markers(base, tmp_path, name):
    from transformers import AutoTokenizer

    folder, (start, end) = (pretrained(name), ("<|im_start|>", "<|im_end|>")) if name else (base, ("<s>", "<end>"))
    conversation = ROWS[0]
    marked = (
        f"{EACH}{start}{{{{ m.role }}}}\n{{% if m.role == 'assistant' %}}{{% generation %}}{{{{ m.content }}}}{end}"
        f"{{% endgeneration %}}{{% else %}}{{{{ m.content }}}}{end}{{% endif %}}{{{{ '\\n' }}}}{{% endfor %}}"
    )
    tokenizer = AutoTokenizer.from_pretrained(folder)
    theirs = tokenizer.apply_chat_template(conversation, chat_template=marked, return_assistant_tokens_mask=True)
    assert theirs["input_ids"] == tokenizer.apply_chat_template(conversation)["input_ids"]
    task = chat_task(folder, write(tmp_path / "t.jsonl", [conversation]))
    tokens, targets = first_example(task)
    assert tokens.tolist() == theirs["input_ids"][:-1]  # without the line break after the last turn
    assert (targets >= 0).tolist() == theirs["assistant_masks"][:-1]

    model, ids = task.model().eval(), torch.tensor([theirs["input_ids"]])
    with torch.no_grad():
        expected = model.peft(ids, labels=ids.where(torch.tensor(theirs["assistant_masks"]) == 1, -100)).loss
        assert task.loss(model, tokens[None], targets[None]).item() == pytest.approx(expected.item(), rel=1e-4)


SHORT = [
    {"role": "user", "content": "a"},
    {"role": "assistant", "content": "b\n"},
    {"role": "user", "content": "b"},
    {"role": "assistant", "content": "<think>c</think>d"},
]


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        pytest.param(
            EACH
            + "{{ '(' + m.content + ')' if m.role == 'user' else m.content | trim + ' ' + eos_token }}{% endfor %}",
            "(a)[b </s>](b)[<think>c</think>d </s>]",
            id="trims answers",
        ),
        pytest.param(
            EACH + "{{ m.role[0] }}:{{ m.content }};{% endfor %}",
            "u:a;a:[b\n];u:b;a:[<think>c</think>d;</s>]",
            id="has no end-of-turn token",
        ),
        pytest.param(
            EACH + "{{ m.content }}<end>{% endfor %}{{ eos_token }}",
            "a<end>[b\n<end>]b<end>[<think>c</think>d<end>]",
            id="appends to the last turn",
        ),
        pytest.param(
            EACH + "{{ m.content }}{{ '<return>' if loop.last else '<end>' }}{% endfor %}",
            "a<end>[b\n<end>]b<end>[<think>c</think>d<return>]",
            id="ends the last turn differently",
        ),
        pytest.param(
            EACH + "{% set parts = m.content.split('</think>') %}{% if loop.last %}<think>{{ parts[0][7:] if "
            "parts[1] else '' }}</think>{% endif %}{{ parts[-1] }}<end>{% endfor %}",
            "a<end>[b\n<end>]b<end><think>[c</think>d<end>]",
            id="moves the reasoning",
        ),
        pytest.param(
            "{{ strftime_now('%Y') }}" + EACH + "{{ m.content[:9] }}<end>{% endfor %}",
            "2025a<end>[b\n<end>]b<end>[<think>c<<end>]",
            id="has a date",
        ),
    ],
)
def test_answers_and_their_end_are_found_in_a_template_that(base, tmp_path, template, expected):
    assert decoded(chat_task(with_template(base, tmp_path, template), write(tmp_path / "t.jsonl", [SHORT]))) == expected


def test_weights_content_parts_and_a_last_question_are_respected(base, tmp_path):
    answer = {"role": "assistant", "content": [{"type": "text", "text": "c"}, {"type": "text", "text": "d"}]}
    path = write(tmp_path / "t.jsonl", [[SHORT[0], SHORT[1] | {"weight": 0}, answer, SHORT[0]]])
    assert decoded(chat_task(base, path)) == "<s>user\na<end>\n<s>assistant\nb\n<end>\n<s>assistant\n[cd<end>]"


@pytest.mark.parametrize(
    ("question", "answer", "expected"),
    [
        ("0123456789", "01", "<s>789<end>[01<end>]"),
        ("0123456789", "0123456789", "<s>89<end>[0123]"),
        ("0", "0123456789", "<s>0<end>[01234]"),
    ],
)
def test_truncation_keeps_a_part_of_the_answer_and_adds_no_false_end(base, tmp_path, question, answer, expected):
    folder = with_template(base, tmp_path, "<s>" + EACH + "{{ m.content }}<end>{% endfor %}")
    path = write(tmp_path / "t.jsonl", [[SHORT[0] | {"content": question}, SHORT[1] | {"content": answer}]])
    assert decoded(chat_task(folder, path, max_tokens=8)) == expected


def test_every_file_format_gives_the_same_tokens_and_the_same_split(base, tmp_path):
    import pyarrow as pa
    from pyarrow import parquet

    task = chat_task(base, write(tmp_path / "t.jsonl", ROWS))
    task.write_shard(None, np.arange(len(ROWS)), tmp_path)
    parquet.write_table(pa.table({"messages": ROWS}), tmp_path / "t.parquet")
    (tmp_path / "t.json").write_text(json.dumps([{"messages": it} for it in ROWS], indent=2), encoding="utf-8-sig")
    with (tmp_path / "t.csv").open("w", newline="") as file:
        csv.writer(file).writerows([["messages", "n"], *([json.dumps(it), 1] for it in ROWS)])
    for name in ("shard.parquet", "t.parquet", "t.json", "t.csv"):
        torch.testing.assert_close(task.train_data(Site("ward", tmp_path / name))[:], task.train_data(SITE)[:])
    reordered = Site("ward", write(tmp_path / "reversed.jsonl", ROWS[::-1]))
    assert {*(len(ROWS) - 1 - task.source_rows(reordered, "evaluation"))} == {*task.source_rows(SITE, "evaluation")}
    with data_warnings.collect() as warnings:
        unset = create("text", {"base": base, "path": task.path, "text": "messages"})
        torch.testing.assert_close(unset.train_data(SITE)[:], task.train_data(SITE)[:])
    assert "set task.chat = true" in warnings[0].public


QUESTION, ANSWER = {"role": "user", "content": "Doe"}, {"role": "assistant", "content": "Doe"}
INVALID = [
    ("Doe", "not a JSON list"),
    ({"Doe": 1}, "not a list of messages"),
    (["Doe"], "role is not"),
    ([QUESTION | {"role": "Doe"}, ANSWER], "role is not"),
    ([QUESTION], "without an answer"),
    ([QUESTION, ANSWER | {"content": " "}], "an empty answer"),
    ([QUESTION, ANSWER | {"tool_calls": [{"Doe": "Doe"}]}], "a tool call without"),
    ([QUESTION, ANSWER | {"tool_calls": [{"name": "f", "arguments": "Doe"}]}], "arguments are not a JSON object"),
    ([QUESTION, ANSWER | {"tool_calls": [{"name": "Doe\ud800"}]}], "a tool call that is not valid JSON"),
    ([QUESTION, ANSWER | {"tool_calls": [{"name": "f", "Doe": {"a": 1}}]}], "an unknown key"),
    ([QUESTION | {"tool_calls": [{"name": "Doe"}]}, ANSWER], "not the assistant's"),
    ([QUESTION, ANSWER | {"weight": "Doe"}], "weight is not"),
    ([QUESTION | {"content": [{"image": "Doe"}]}, ANSWER], "content is not text"),
    ([QUESTION, ANSWER | {"content": "Doe\ud800"}], "not valid Unicode"),
    ([QUESTION, ANSWER] * 251, "more than 500 messages"),
    ([ANSWER], r"template rejects \(the user must begin\)"),
    ([QUESTION, QUESTION, ANSWER], "template rejects$"),
    ([QUESTION, ANSWER] * 3, "template omits"),
]
STRICT = (
    "{{ raise_exception('the user must begin') if messages[0].role == 'assistant' }}"
    "{{ raise_exception(messages[0].content) if messages | length == 3 }}"
) + CHATML.replace("messages", "messages[:5]")


@pytest.mark.parametrize(("cell", "words"), INVALID)
def test_an_invalid_conversation_is_located_but_not_quoted(base, tmp_path, cell, words):
    task = chat_task(with_template(base, tmp_path, STRICT), None, centre=write(tmp_path / "t.jsonl", [ROWS[0], cell]))
    with pytest.raises(TaskError, match=f"column messages cannot be used in row 2, which holds .*{words}") as caught:
        task.centre_data()
    assert "row 2" in disclosure.public(caught.value)
    assert "Doe" not in disclosure.public(caught.value) + caught.value.message


def test_a_test_file_may_have_another_format_and_errors_name_it(base, tmp_path):
    import pyarrow as pa
    from pyarrow import parquet

    task, site = chat_task(base, None), Site("ward", tmp_path, split=Holdout(file="test.parquet").as_split())
    write(tmp_path / "train.jsonl", ROWS[:2])
    parquet.write_table(pa.table({"messages": ROWS[1::-1]}), tmp_path / "test.parquet")
    assert torch.equal(task.evaluation_data(site)[:][1].flip(0), task.train_data(site)[:][1])
    parquet.write_table(pa.table({"messages": [[QUESTION]]}), tmp_path / "test.parquet")
    with pytest.raises(TaskError, match=r"test\.parquet: column messages cannot be used in row 1,"):
        task.evaluation_data(site)


def test_under_differential_privacy_an_invalid_conversation_adds_no_gradient(base, tmp_path):
    from fl.tasks.per_example.records import Records
    from fl.tasks.per_example.sums import sum_gradients

    task = chat_task(with_template(base, tmp_path, STRICT), None)
    path = write(tmp_path / "t.jsonl", [ROWS[0], None, *(cell for cell, _ in INVALID)])
    site = OwnerPolicy().restrict(Site("ward", path), "record", is_masked=False)
    data = torch.utils.data.ConcatDataset([task.train_data(site), task.evaluation_data(site)])
    assert len(data) == 2 + len(INVALID)
    valid = chat_task(task.base, None, centre=write(tmp_path / "valid.jsonl", ROWS[:1])).centre_data()
    mixed, alone = (
        sum_gradients(
            task, initial_arrays(task, 1), site, CPU, clip=1.0, seed=1, records=Records(it, np.arange(len(it)))
        )
        for it in (data, valid)
    )
    assert alone.vector.any()
    assert mixed.vector == pytest.approx(alone.vector, abs=1e-5)


def test_a_model_without_a_template_is_refused(base, tmp_path):
    task = chat_task(with_template(base, tmp_path, None), write(tmp_path / "t.jsonl", ROWS))
    with pytest.raises(TaskError, match=r"task\.chat is set, but the model in .* has no chat template"):
        task.model()
    with pytest.raises(TaskError, match="the base model has no chat template"):
        create("text", {"base": task.base, "path": task.path, "text": "messages"}).train_data(SITE)


def test_another_template_is_another_base_only_for_chat(base, tmp_path):
    other = with_template(base, tmp_path, STRICT)
    load_model(chat_task(other, None, chat=False), initial_arrays(chat_task(base, None, chat=False), 1))
    with pytest.raises(BaseMismatchError):
        load_model(chat_task(other, None), initial_arrays(chat_task(base, None), 1))


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"prompt": "task"}, "{input}[4</s>]"),
        ({"prompt": ["task", "empty", "input"]}, "{input}\n\n2+2\n\n[4</s>]"),
        ({"prompt": ["task", "input"], "prompt_template": '{input} {"a": {task}}='}, '2+2 {"a": {input}}=[4</s>]'),
        ({"prompt": ["task", "input"], "chat": True}, "<s>user\n{input}\n\n2+2<end>\n<s>assistant\n[4<end>]"),
    ],
)
def test_a_prompt_combines_columns(base, tmp_path, options, expected):
    (tmp_path / "t.csv").write_text("task,empty,input,output\n{input},,2+2,4\n")
    assert decoded(create("text", {"base": base, "path": tmp_path / "t.csv", "text": "output"} | options)) == expected


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"prompt": ["a", "b"], "prompt_template": "{a} {c}"}, r"placeholders \['a', 'c'\], but task.prompt has"),
        ({"prompt_template": "Answer:"}, "task.prompt has the columns"),
        ({"prompt": ["a", "a"]}, "names the column a twice"),
        ({"chat": True, "classes": [0, 1]}, "task.chat is for text generation"),
        ({"truncate": "middle", "classes": [0, 1]}, "task.truncate needs task.prompt or task.chat"),
        ({"tools_column": "tools"}, "task.tools_column needs task.chat"),
        ({"keep_head": True}, "task.keep_head needs task.classes"),
    ],
)
def test_options_that_contradict_each_other_are_refused(options, words):
    with pytest.raises(ConfigError, match=words):
        create("text", {"base": "model"} | options)


@pytest.mark.extended
@pytest.mark.parametrize("tables", [{}, {"privacy": {"epsilon": 8.0}}])
def test_both_factors_are_trained_on_chat_data_with_secure_aggregation(base, tmp_path, tables):
    task = {"name": "text", "base": str(base), "path": str(write(tmp_path / "t.jsonl", ROWS)), "text": "messages"}
    tables = tables | {"task": task | {"chat": True, "lora_factors": "both"}, "run": {"rounds": 2}, "secagg": {}}
    state = simulate(Scenario.from_dict(tables | {"population": {"sites": 3}}), tmp_path / "run", exact=True)
    assert len(state.round(2).closed.survivors) == 3
    assert state.initialised.parameters == 2 * 2 * 16 * 8  # two adapters of two factors
    if "privacy" not in tables:
        assert state.round(2).evaluated["sites"].metrics["loss"] < state.round(1).evaluated["sites"].metrics["loss"]


def pair_task(base, path, **more):
    return create("text", {"base": base, "path": path, "prompt": "prompt", "text": "completion"} | more)


def decoded_with_warnings(task):
    with data_warnings.collect() as warnings:
        return decoded(task), warnings


@pytest.mark.parametrize("name", ["t.json", "t.jsonl", "mixed.jsonl", "t.csv", "t.parquet", "t.xlsx", "t.sav"])
def test_a_text_reaches_the_tokenizer_as_the_file_has_it(base, tmp_path, name):
    for prompt, completion in [
        ("def double(x):\n", "    return 2 * x\n"),
        ("2024-03-01", "2024-03-01T10:30:00+02:00"),
        ("NA", "007.50"),
        ("None", "null"),
        (".", "nan"),
    ]:
        unused = [1, "a", 2] if name.startswith("mixed") else [1, 2, 3]
        path = write_rows(tmp_path / name, [{"prompt": prompt, "completion": completion, "id": n} for n in unused])
        for options in ({}, {"chat": False}):  # only the first allows lists
            assert decoded(pair_task(base, path, **options)) == f"{prompt}[{completion}</s>]"


def test_only_blank_rows_of_texts_are_dropped(base, tmp_path):
    (tmp_path / "t.csv").write_text("prompt,completion\na,b\n,NA\n , \n,\n")
    assert len(pair_task(base, tmp_path / "t.csv").labels(None)) == 2


@pytest.mark.parametrize("other", ["1", '"a"', json.dumps([ANSWER])])
def test_a_json_number_is_trained_as_it_is_written(base, tmp_path, other):
    path = tmp_path / "t.jsonl"
    for literal in ("2.0", "1.50", "12345678901234567891", "1E3", "-0"):
        path.write_text("\n".join(f'{{"prompt": {literal}, "completion": {cell}}}' for cell in (literal, other)))
        assert decoded(pair_task(base, path)) == f"{literal}[{literal}</s>]"


def test_a_test_file_of_numbers_does_not_strip_the_texts_of_the_training_file(base, tmp_path):
    task = pair_task(base, write_rows(tmp_path / "train.jsonl", [{"prompt": " a ", "completion": " b "}] * 2))
    write_rows(tmp_path / "test.jsonl", [{"prompt": 1, "completion": 2}] * 2)
    tokens, _ = task.train_data(Site("ward", tmp_path, split=Holdout(file="test.jsonl").as_split()))[0]
    assert torch.equal(tokens[tokens >= 0], first_example(task)[0])


def test_only_the_columns_of_a_tokenizer_are_read_unchanged(tmp_path):
    from fl.data.tables import Reader

    reader = Reader(columns=["text", "key", "other"], verbatim=["text", "key"], texts=["text"])
    for name, cell, usual in [("t.json", " a ", "a"), ("t.jsonl", "2024-03-01", "2024-03-01 00:00:00")]:
        table = reader.open(write_rows(tmp_path / name, [dict.fromkeys(reader.columns, cell)] * 2))
        assert [str(table.texts(column)[0]) for column in reader.columns] == [cell, usual, usual]


@pytest.mark.extended
def test_an_exported_model_reads_a_json_array_like_a_csv_file(base, tmp_path):
    from fl.predict import load
    from tests.fl.tasks.test_export import exported

    task = create("text", {"base": base, "classes": ["a", "b"], "max_tokens": 16})
    model = load(exported(task, tmp_path).path)
    rows = [{"text": "  Ward\n", "id": 1}, {"text": "Ward", "id": 2}]
    first, second = (model.predict(write_rows(tmp_path / name, rows))["probability_a"] for name in ("t.json", "t.csv"))
    np.testing.assert_array_equal(first, second)
    assert not np.allclose(*first)


NOTE = "First " + "Doe " * 168 + "last."
LONG = [ROWS[0][0], QUESTION | {"content": NOTE}, ROWS[0][2]]
GREETED = [ANSWER | {"content": "How can I help?"}, *LONG[1:]]
COLUMNS = {"instruction": "Be brief.", "input": NOTE, "text": "Ward A."}
REPLY = "last.<end>\n<s>assistant\n[Ward A.<end>]"


@pytest.mark.parametrize(
    ("row", "options", "start", "end"),
    [
        (COLUMNS, {"prompt": ["instruction", "input"]}, "Be brief.\n\nFirst", "last.\n\n[Ward A.</s>]"),
        (COLUMNS, {"prompt": ["instruction", "input"], "chat": True}, "<s>user\nBe brief.\n\nFirst", REPLY),
        ({"text": LONG}, {"chat": True}, "<s>system\nBe brief.<end>\n<s>user\nFirst", REPLY),
        ({"text": GREETED}, {"chat": True}, "<s>assistant\n[How can I help?<end>]\n<s>user\nFirst", REPLY),
    ],
)
def test_truncation_is_reported_and_the_suggested_rule_keeps_both_ends(base, tmp_path, row, options, start, end):
    task = create("text", {"base": base, "path": write_rows(tmp_path / "t.jsonl", [row] * 2)} | options)
    if row["text"] is GREETED:
        with pytest.raises(FaultError, match="lose a whole answer"):
            decoded(task)
    else:
        _, (warning,) = decoded_with_warnings(task)
        assert "truncates 2 of 2 rows (100%)" in warning.message
        assert 'task.truncate = "middle"' in warning.public
        assert not any(map(str.isdigit, warning.public))

    task = task.with_options({"truncate": "middle"})
    text, warnings = decoded_with_warnings(task)
    assert (text[: len(start)], text[-len(end) :], warnings) == (start, end, [])
    assert 120 < len(first_example(task)[0]) <= 128


@pytest.mark.parametrize(
    ("prompt", "options"),
    [
        ([LONG[0], *[QUESTION, ANSWER] * 12, QUESTION], {"chat": True}),
        ("Doe", {"prompt_template": f"Be brief. {NOTE} {{prompt}}"}),
    ],
)
def test_a_prompt_that_loses_its_start_despite_the_rule_is_refused(base, tmp_path, prompt, options):
    path = write_rows(tmp_path / "t.jsonl", [{"prompt": prompt, "completion": "Doe"}] * 2)
    with pytest.raises(FaultError, match=r"2 of 2 rows \(100%\) lose the start"):
        decoded(pair_task(base, path, truncate="middle", max_tokens=64, **options))


def test_one_lost_answer_is_refused_unless_the_rule_accepts_it(base, tmp_path):
    rows = [*[SHORT] * 40, [QUESTION, ANSWER | {"content": NOTE}, QUESTION, ANSWER]]
    path = write(tmp_path / "t.jsonl", rows)
    with pytest.raises(FaultError, match=r"1 of 41 rows \(2%\) lose a whole answer") as raised:
        chat_task(base, path, truncate="middle", centre=path).centre_data()
    assert not any(map(str.isdigit, raised.value.public))
    with data_warnings.collect() as warnings:
        assert len(chat_task(base, path, truncate="ends", centre=path).centre_data()) == 41
    assert "some rows lose a whole answer" in warnings[0].public


@pytest.mark.parametrize("rule", ["ends", "middle"])
def test_a_cut_answer_is_reported_under_either_rule(base, tmp_path, rule):
    path = write(tmp_path / "t.jsonl", [[*LONG[:2], ANSWER | {"content": NOTE}], SHORT])
    text, (warning,) = decoded_with_warnings(chat_task(base, path, truncate=rule))
    assert "1 of 2 rows (50%) lose the end of an answer" in warning.message
    assert ("Be brief." in text) == (rule == "middle")
    assert not text.endswith("<end>]")


@pytest.mark.parametrize(
    ("lengths", "options", "count"),
    [
        ([8] * 4, {"classes": [0, 1]}, 0),
        ([9, 8, 8, 8], {"classes": [0, 1]}, 0),
        ([30, 8, 8, 8], {"classes": [0, 1]}, 1),
        ([30] * 4, {"classes": [0, 1], "truncate": "ends"}, 0),
        ([7] * 4, {}, 0),
        ([8] * 4, {}, 1),
    ],
)
def test_texts_without_a_prompt_are_reported_if_they_lose_much(base, tmp_path, lengths, options, count):
    path = write_rows(tmp_path / "t.csv", [{"text": "7" * length, "label": 0} for length in lengths])
    with data_warnings.collect() as warnings:
        create("text", {"base": base, "centre": path, "max_tokens": 8} | options).centre_data()
    assert len(warnings) == count


@pytest.mark.parametrize("privacy", [{}, {"privacy": {"epsilon": 8.0}, "secagg": {}}])
def test_warnings_about_texts_reach_the_result_unless_the_run_is_private(base, tmp_path, privacy):
    path = write_rows(tmp_path / "t.csv", [{"text": row, "id": 1} for row in ROWS])
    tables = {"task": {"name": "text", "base": str(base), "path": str(path), "max_tokens": 8}, "run": {"rounds": 1}}
    tables["task"]["chat"] = False
    state = simulate(Scenario.from_dict(tables | privacy | {"population": {"sites": 3}}), tmp_path / "run")
    assert ("task.max_tokens truncates most rows" in str(state.data_warnings)) == (not privacy)


@pytest.mark.parametrize(
    ("cell", "chat", "count"),
    [
        (json.dumps(SHORT), None, 1),
        (json.dumps({"messages": SHORT}, indent=1, sort_keys=True), None, 1),
        (repr(SHORT), None, 1),
        (json.dumps(SHORT), False, 0),
        ('[{"name": "Doe", "role": "user"}]', None, 0),
    ],
)
def test_conversations_that_are_read_as_text_are_refused_unless_they_are_few(base, tmp_path, cell, chat, count):
    def read(*cells):
        path = write_rows(tmp_path / f"{len(cells)}.csv", [{"messages": cell, "id": 1} for cell in cells])
        Text(base=base, centre=path, text="messages", chat=chat, max_tokens=512).centre_data()

    if count:
        with pytest.raises(FaultError, match="holds conversations as text"):
            read(cell)
    with data_warnings.collect() as warnings:
        read(cell, "Doe", "Ward")
    assert ["task.chat" in warning.public for warning in warnings] == [True] * count


@pytest.mark.parametrize(
    ("template", "role"), [(CHATML, "system"), ("{% set r = 'developer' %}" + CHATML, "developer")]
)
def test_a_developer_is_the_system_unless_the_template_knows_the_role(base, tmp_path, template, role):
    path = write(tmp_path / "t.jsonl", [[QUESTION | {"role": "developer"}, ANSWER]])
    task = chat_task(with_template(base, tmp_path, template), path)
    assert decoded(task) == f"<s>{role}\nDoe<end>\n<s>assistant\n[Doe<end>]"


@pytest.mark.parametrize(
    ("name", "completion"),
    [("t.jsonl", [ANSWER]), ("t.parquet", [ANSWER]), ("t.csv", [ANSWER]), ("t.json", "Doe"), ("t.csv", "Doe")],
)
def test_of_two_lists_of_messages_only_the_completion_is_trained(base, tmp_path, name, completion):
    task = pair_task(base, write_rows(tmp_path / name, [{"prompt": SHORT[:3], "completion": completion}]), chat=True)
    expected = "<s>user\na<end>\n<s>assistant\nb\n<end>\n<s>user\nb<end>\n<s>assistant\n[Doe<end>]"
    assert decoded(task) == expected
    task.write_shard(None, np.arange(1), tmp_path)
    assert decoded(pair_task(base, tmp_path / "shard.parquet", chat=True)) == expected


@pytest.mark.parametrize(
    ("column", "cell", "chat"),
    [
        ("prompt", SHORT[:3], None),
        ("prompt", repr(SHORT[:3]), True),
        ("prompt", SHORT, True),
        ("completion", [ANSWER], True),
    ],
)
def test_messages_in_a_pair_that_stay_text_are_refused(base, tmp_path, column, cell, chat):
    path = write_rows(tmp_path / "t.csv", [{"prompt": "Doe", "completion": "Doe", column: cell}])
    task = Text(base=base, path=path, prompt="prompt", text="completion", chat=chat, max_tokens=512)
    with pytest.raises(FaultError, match=f"column {column} holds conversations as text"):
        decoded(task)
    with data_warnings.hiding_records(is_hidden=True):
        text, _ = decoded_with_warnings(task)
    intended = {"prompt_template": "{prompt}"} if chat else {"chat": False}
    assert decoded_with_warnings(task.with_options(intended)) == (text, [])


@pytest.mark.parametrize("name", ["_encode", "_prompt_values"])
def test_a_subclass_keeps_its_own_method_or_field(base, tmp_path, name):
    options = {"base": base, "path": write_rows(tmp_path / "t.csv", [{"text": "Doe", "id": 1}])}
    for decorate in (lambda cls: cls, dataclasses.dataclass(frozen=True)):
        task = decorate(type("Custom", (Text,), {name: lambda _, text: text[:2]}))(**options)
        assert (getattr(task, name)("abc"), decoded(task)) == ("ab", "[Doe</s>]")
        assert to_dict(task) == to_dict(Text(**options))
    task = dataclasses.make_dataclass("Custom", [(name, str, "")], bases=(Text,), frozen=True)("middle", **options)
    assert (getattr(task, name), decoded(task)) == ("middle", "[Doe</s>]")


@pytest.mark.parametrize("name", ["truncate", "keep_head", "tools_column"])
def test_a_subclass_that_hides_an_option_is_refused(name):
    with pytest.raises(ConfigError, match=f"Custom.{name} redefines the built-in option task.{name}"):
        type("Custom", (Text,), {name: lambda _, text: text[:2]})


def test_the_options_in_stored_digests_are_those_of_0_2_0_in_their_order():
    released = ["base", "text", "classes", "target", "max_tokens", "rank", "target_modules", "dtype"]
    assert list(to_dict(Text(base="model"))) == released
    assert all(field.kw_only for field in dataclasses.fields(Text))


CALL = {"name": "bed", "arguments": {"ward": "A"}}
CALL_AS_TEXT = CALL | {"arguments": json.dumps(CALL["arguments"])}
SCHEMA = {"type": "function", "function": {"name": "bed"}}
WITH_TOOLS = (
    "{% for tool in tools or [] %}{{ tool | tojson }}{% endfor %}" + EACH + "<s>{{ m.role }}:"
    "{% if m.role == 'assistant' %}{% generation %}{{ m.content }}{% for call in m.tool_calls %}"
    "{{ call.function | tojson }}{% endfor %}{{ '<return>' if m.tool_calls else '<end>' }}{% endgeneration %}"
    "{% else %}{{ m.content }}<end>{% endif %}{% endfor %}"
)


def with_call(role="tool", **fields):
    return [QUESTION, {"role": "assistant", **fields}, {"role": role, "content": "7"}, ANSWER]


USES_TOOL = with_call(tool_calls=[{"type": "function", "function": CALL}])
SHAREGPT = {"human": "Doe", "function_call": json.dumps(CALL), "observation": "7", "gpt": "Doe"}


@pytest.mark.parametrize(
    ("name", "messages"),
    [
        ("t.parquet", USES_TOOL),
        ("t.jsonl", USES_TOOL[:2]),
        ("t.parquet", with_call(tool_calls=[{"name": "bed", "args": {"ward": "A"}, "type": "tool_call"}])),
        ("t.jsonl", with_call(tool_calls=[{"name": "bed", "input": {"ward": "A"}, "unused": 1}])),
        ("t.jsonl", with_call(tool_calls=[{"function": {"name": "bed"}, "arguments": {"ward": "A"}}])),
        ("t.csv", with_call(content=None, tool_calls=[{"id": "1", "type": "function", "function": CALL_AS_TEXT}])),
        ("t.jsonl", with_call("function", function_call=CALL_AS_TEXT)),
        ("t.json", [{"from": speaker, "value": value} for speaker, value in SHAREGPT.items()]),
    ],
)
def test_tool_turns_in_each_format_have_the_tokens_and_mask_of_transformers(base, tmp_path, name, messages):
    from pyarrow import parquet
    from transformers import AutoTokenizer

    other = with_call(tool_calls=[{"function": {"name": "time", "arguments": {"zone": 1}}}])
    path = write_rows(tmp_path / name, [{"messages": messages, "tools": [SCHEMA]}, {"messages": other, "tools": None}])
    task = chat_task(with_template(base, tmp_path, WITH_TOOLS), path, tools_column="tools", max_tokens=256)
    tokens, targets = first_example(task)
    tools = [SCHEMA]
    if name.endswith(".parquet"):  # the tokens follow the file's order of keys, and pyarrow 17 writes them sorted
        tools = parquet.read_table(path)["tools"][0].as_py()
        assert tools == [SCHEMA]
    theirs = AutoTokenizer.from_pretrained(task.base).apply_chat_template(
        USES_TOOL[: len(messages)], tools=tools, return_assistant_tokens_mask=True
    )
    assert tokens.tolist() == theirs["input_ids"]
    assert (targets >= 0).tolist() == theirs["assistant_masks"]


def test_a_call_is_found_if_the_template_repeats_its_name_in_the_result(base, tmp_path):
    name = "{{ loop.previtem.tool_calls[0].function.name if m.role == 'tool' }}"
    folder = with_template(base, tmp_path, WITH_TOOLS.replace("{% else %}", "{% else %}" + name))
    text = decoded(chat_task(folder, write(tmp_path / "t.jsonl", [USES_TOOL])))
    assert text.endswith(f"assistant:[{json.dumps(CALL)}<return>]<s>tool:bed7<end><s>assistant:[Doe<end>]")


def test_a_result_inside_the_turn_of_its_call_is_not_trained(base, tmp_path):
    template = (
        EACH + "{% if m.tool_calls %}{{ m.tool_calls[0].function.name }}<return>"
        "{{ loop.nextitem.content + '<end> ' if not loop.last }}{% elif m.role != 'tool' %}{{ m.content }}<end> "
        "{% endif %}{% endfor %}"
    )
    task = chat_task(with_template(base, tmp_path, template), write(tmp_path / "t.jsonl", [USES_TOOL]))
    assert decoded(task) == "Doe<end> [bed<return>]7<end> [Doe<end>]"


def test_a_template_without_tool_calls_gets_them_as_text_with_a_warning(base, tmp_path):
    text, (warning,) = decoded_with_warnings(chat_task(base, write(tmp_path / "t.jsonl", [USES_TOOL])))
    assert f"[<tool_call>\n{json.dumps(CALL)}\n</tool_call><end>]\n<s>tool\n7<end>" in text
    assert "has no tool calls" in warning.public


@pytest.mark.parametrize(
    ("old", "new"),
    [("tools or []", "[]"), ("in messages", "in messages if m.role != 'tool'"), ("in m.tool_calls", "in []")],
)
def test_a_template_that_drops_a_part_of_a_tool_turn_is_refused(base, tmp_path, old, new):
    path = write_rows(tmp_path / "t.json", [{"messages": USES_TOOL, "tools": [SCHEMA]}])
    with pytest.raises(TaskError, match=r"tool.* the chat template omits"):
        decoded(chat_task(with_template(base, tmp_path, WITH_TOOLS.replace(old, new)), path, tools_column="tools"))


@pytest.mark.extended
@pytest.mark.download
@pytest.mark.parametrize(("script", "file"), [("make_table.py", "scenario.toml"), ("make_chats.py", "chat.toml")])
def test_the_examples_raise_no_warning(tmp_path, script, file):
    runpy.run_path(ROOT / "examples/text" / script)["main"](tmp_path)
    options = tomllib.loads((ROOT / "examples/text" / file).read_text())["task"]
    task = create(options.pop("name"), options | {"base": pretrained(options["base"])}, search_path=tmp_path)
    with data_warnings.collect() as warnings:
        initial_arrays(task, 1)
        task.centre_data()
        for index in range(3):
            site = Site("ward", partition_id=index, num_partitions=3)
            task.train_data(site)
            task.evaluation_data(site)
    assert warnings == []
