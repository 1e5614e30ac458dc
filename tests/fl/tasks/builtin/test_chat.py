"""Chat data and prompts of the task text, on a tiny language model with a byte-level tokenizer."""

import csv
import json
import shutil

import numpy as np
import pytest
import torch

from fl import disclosure
from fl.data import data_warnings
from fl.data.holdout import Holdout
from fl.errors import ConfigError, TaskError
from fl.tasks import Site, TrainingConfig, create, load_model
from fl.tasks.frozen import BaseMismatchError
from fl.tasks.trainer.loop import initial_arrays
from simulations import Scenario, simulate
from tests.support.pretrained import pretrained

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
    ([QUESTION, ANSWER | {"tool_calls": [{"name": "Doe"}]}], "a tool call"),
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
    from fl.policy.data import DataPolicy
    from fl.tasks.trainer.per_example import Records, sum_gradients

    task = chat_task(with_template(base, tmp_path, STRICT), None)
    path = write(tmp_path / "t.jsonl", [ROWS[0], None, *(cell for cell, _ in INVALID)])
    site = DataPolicy().restrict(Site("ward", path), protects="record")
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
    ],
)
def test_options_that_contradict_each_other_are_refused(options, words):
    with pytest.raises(ConfigError, match=words):
        create("text", {"base": "model"} | options)


@pytest.mark.parametrize("tables", [{}, {"privacy": {"epsilon": 8.0}}])
def test_both_factors_are_trained_on_chat_data_with_secure_aggregation(base, tmp_path, tables):
    task = {"name": "text", "base": str(base), "path": str(write(tmp_path / "t.jsonl", ROWS)), "text": "messages"}
    tables = tables | {"task": task | {"chat": True, "lora_factors": "both"}, "run": {"rounds": 2}, "secagg": {}}
    state = simulate(Scenario.from_dict(tables | {"population": {"sites": 3}}), tmp_path / "run", exact=True)
    assert len(state.round(2).closed.survivors) == 3
    assert state.initialised.parameters == 2 * 2 * 16 * 8  # two adapters of two factors
    if "privacy" not in tables:
        assert state.round(2).evaluated["sites"].metrics["loss"] < state.round(1).evaluated["sites"].metrics["loss"]
