"""The task text, on tiny language models with a few thousand random parameters."""

import csv
import dataclasses
import json
import shutil

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

from fl import disclosure
from fl.arrays import vector_of
from fl.errors import ConfigError, TaskError
from fl.journal.checkpoint import model_path
from fl.tasks import Site, TrainingConfig, create, load_model
from fl.tasks.frozen import BaseMismatchError
from fl.tasks.trainer.loop import evaluate, initial_arrays, train
from simulations import Scenario, simulate
from tests.support.pages import ROOT

WORDS = ["<unk>", "</s>", "fever", "cough", "calm", "sleeps", "the", "patient", "then", "doctor", "home"]
ROWS = [
    {"text": f"{'the ' * (n % 3)}patient {WORDS[2 + n % 4]}", "label": label, "answer": f"then {answer}", "who": n // 4}
    for n, (label, answer) in enumerate(([("urgent", "doctor")] * 2 + [("benign", "home")] * 2) * 15)
]
CLASSIFY, WRITE = {"classes": ["benign", "urgent"]}, {"prompt": "text", "text": "answer"}
SITE = Site("ward")
TRAINING = TrainingConfig(device="cpu", optimiser="adam", learning_rate=0.02, batch_size=16, epochs=8)


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    import tokenizers
    import transformers as hf

    place = tmp_path_factory.mktemp("text")
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: n for n, word in enumerate(WORDS)}, "<unk>"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    sizes = {"vocab_size": len(WORDS), "hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
    sizes |= {"intermediate_size": 32, "max_position_embeddings": 16, "initializer_range": 0.2}
    torch.manual_seed(1)
    for name, model in {
        "llama": hf.LlamaForCausalLM(hf.LlamaConfig(**sizes, tie_word_embeddings=True)),
        "bert": hf.BertForMaskedLM(hf.BertConfig(**sizes)),
    }.items():
        model.save_pretrained(place / name)
        hf.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="</s>").save_pretrained(place / name)
    (place / "notes.jsonl").write_text("\n".join(map(json.dumps, ROWS)))
    return place


def options(place, base="llama", **more):
    return {"base": str(place / base), "path": str(place / "notes.jsonl"), "max_tokens": 12, **more}


def task_in(place, **more):
    return create("text", options(place, **more))


def trained(task, training=TRAINING, seed=1):
    start = initial_arrays(task, 1)
    return {name: start[name] + moved for name, moved in train(task, start, SITE, training, seed=seed).update.items()}


@pytest.mark.parametrize("more", [CLASSIFY, WRITE, CLASSIFY | {"base": "bert"}, CLASSIFY | {"dtype": "bfloat16"}])
def test_adapters_learn_and_nothing_else_is_sent(place, more):
    task = task_in(place, **more)
    arrays, data = trained(task), task.evaluation_data(SITE)
    assert all(".lora_B." in name or ".modules_to_save." in name for name in list(arrays)[:-1])
    before, after = (evaluate(task, it, data, TRAINING).metrics for it in (initial_arrays(task, 1), arrays))
    assert after["accuracy"] > max(0.8, before["accuracy"])


def test_the_mean_of_adapters_is_the_mean_of_the_models_that_they_make(place):
    task = task_in(place, **WRITE)
    one, other = (trained(task, dataclasses.replace(TRAINING, epochs=1), seed) for seed in (1, 2))
    mean = {name: (one[name] + other[name]) / 2 for name in one}
    a, b, both = (
        torch.nn.utils.parameters_to_vector(load_model(task, it).peft.merge_and_unload().parameters())
        for it in (one, other, mean)
    )
    assert (a - b).abs().max() > 1e-2
    torch.testing.assert_close(both, (a + b) / 2)


def test_with_both_factors_the_aggregation_error_is_their_covariance(place):
    task = task_in(place, **WRITE, lora_factors="both")
    one, other = (trained(task, dataclasses.replace(TRAINING, epochs=1), seed) for seed in (1, 2))
    mean = {name: (one[name] + other[name]) / 2 for name in one}
    layer = "model.layers.0.self_attn.v_proj"
    a, b, both = (
        load_model(task, it).peft.merge_and_unload().get_parameter(f"{layer}.weight") for it in (one, other, mean)
    )
    gap_a, gap_b = ((one[name] - other[name]) / 2 for name in one if layer in name)
    assert min(np.abs(gap_a).max(), np.abs(gap_b).max()) > 1e-3
    np.testing.assert_allclose(((a + b) / 2 - both).detach(), 2 * gap_b @ gap_a, atol=1e-6)  # alpha / rank is 2


def test_a_site_without_the_base_reports_the_download_command(place):
    folder = place / "models--org--some-model" / "snapshots" / ("a" * 40)
    with pytest.raises(TaskError) as caught:
        task_in(place, base=folder).model()
    assert f"hf download org/some-model --revision {'a' * 40} --local-dir {folder}" in disclosure.public(caught.value)


def test_the_loss_of_writing_is_that_of_transformers_and_leaves_the_prompt_out(place):
    task = task_in(place, **WRITE)
    model, data = load_model(task, initial_arrays(task, 1)).eval(), task.train_data(SITE)
    assert model.tokenizer.decode(data[0][1][data[0][1] >= 0]) in ("then doctor </s>", "then home </s>")
    alone = [model.peft(**model.collate([data[n]])).loss.item() for n in range(6)]
    assert task.loss(model, *data[:6]).item() == pytest.approx(np.mean(alone), rel=1e-5)


def test_peft_alone_reads_a_saved_adapter(place, tmp_path):
    from peft import AutoPeftModelForSequenceClassification

    task = task_in(place, **CLASSIFY)
    model, tokens = load_model(task, trained(task)).eval(), torch.tensor([[7, 2]])
    model.peft.save_pretrained(tmp_path)
    theirs = AutoPeftModelForSequenceClassification.from_pretrained(tmp_path)
    torch.testing.assert_close(theirs(tokens).logits, model(tokens))


def rewritten(folder, change):
    weights = load_file(folder / "model.safetensors")
    change(weights)
    save_file(weights, folder / "new", {"format": "pt"})
    (folder / "new").replace(folder / "model.safetensors")


def replaced(path, old, new):
    path.write_text(path.read_text().replace(old, new))


@pytest.mark.parametrize(
    ("damage", "words"),
    [
        (lambda it: rewritten(it, lambda weights: weights["model.norm.weight"][3].add_(1e-6)), "base model mismatch"),
        (lambda it: replaced(it / "tokenizer.json", "cough", "laugh"), "base model mismatch"),
        (lambda it: replaced(it / "config.json", "silu", "gelu"), "base model mismatch"),
        (lambda it: rewritten(it, lambda weights: weights.pop("model.norm.weight")), "lacks the weights model.norm"),
        (lambda it: (it / "model.safetensors").write_bytes(b"cut short"), "cannot read the model in"),
        (lambda it: (it / "model.safetensors").rename(it / "pytorch_model.bin"), r"has no \*.safetensors"),
        (lambda it: [file.unlink() for file in it.glob("tokenizer*")], "has no tokenizer|cannot read the model"),
        (shutil.rmtree, "no folder"),
    ],
)
def test_a_copy_of_the_base_is_taken_until_it_is_damaged(place, tmp_path, damage, words):
    arrays = initial_arrays(task_in(place), 1)
    copy = task_in(place, base=shutil.copytree(place / "llama", tmp_path / "copy"))
    load_model(copy, arrays)
    damage(copy.base)
    with pytest.raises(BaseMismatchError if words == "base model mismatch" else TaskError, match=words):
        load_model(copy, arrays)


@pytest.mark.parametrize(
    ("more", "words"),
    [
        ({"target_modules": ["q_proj", "vproj"]}, "names vproj, which is not a linear layer"),
        ({"max_tokens": 17}, "the base model accepts at most 16"),
        ({"base": "bert"}, "cannot generate text"),
        (CLASSIFY | WRITE, "task.prompt is for text generation"),
        ({"group": "text"}, "names the column text twice"),
    ],
)
def test_options_that_do_not_fit_are_named(place, more, words):
    with pytest.raises((TaskError, ConfigError), match=words):
        task_in(place, **more).model()


def test_a_spreadsheet_and_a_shard_give_the_same_tokens_and_people_stay_on_one_side(place, tmp_path):
    task = task_in(place, **CLASSIFY, group="who")
    task.write_shard(None, np.arange(len(ROWS)), tmp_path)
    with (tmp_path / "notes.csv").open("w", encoding="utf-16", newline="") as file:
        csv.writer(file, delimiter=";").writerows([ROWS[0], *(row.values() for row in ROWS)])
    for name in ("notes.csv", "shard.parquet"):
        torch.testing.assert_close(task.train_data(Site("ward", tmp_path / name))[:], task.train_data(SITE)[:])
    assert not {*task.patients(SITE, "training")} & {*task.patients(SITE, "evaluation")}


@pytest.mark.parametrize(
    "line", ['{"text": "Doe", "label": "Doe"}', '{"text": ["Doe"], "label": "benign"}', '{"Doe": 1}', "Doe"]
)
def test_a_record_that_does_not_fit_stays_at_the_site(place, tmp_path, line):
    (tmp_path / "Doe.jsonl").write_text(line)
    with pytest.raises(TaskError, match="Doe") as caught:
        task_in(place, **CLASSIFY).train_data(Site("ward", tmp_path))
    assert "Doe" not in disclosure.public(caught.value)


@pytest.mark.parametrize("more", [CLASSIFY, WRITE])
def test_the_example_trains_with_a_trainer(place, more):
    task = create("with_trainer:WithTrainer", options(place, **more), search_path=ROOT / "examples/text")
    data = task.evaluation_data(SITE)
    before, after = (evaluate(task, it, data, TRAINING).metrics for it in (initial_arrays(task, 1), trained(task)))
    assert after["loss"] < before["loss"] / 2


def test_a_resumed_run_is_bit_identical_and_a_masked_run_is_close(place, tmp_path):
    def run(name, progress=None, **tables):
        tables |= {"task": {"name": "text", **options(place, **CLASSIFY)}, "run": {"rounds": 2}}
        tables |= {"population": {"sites": 3}, "evaluation": {"sites_every": 0}}
        simulate(Scenario.from_dict(tables), tmp_path / name, exact=True, progress=progress)
        return vector_of(load_file(model_path(tmp_path / name, 2)))

    def interrupt(_):
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run("resumed", interrupt)
    plain = run("plain")
    assert np.array_equal(run("resumed"), plain)
    np.testing.assert_allclose(run("masked", secagg={}), plain, atol=1e-4)


def test_a_private_run_puts_its_noise_on_the_adapters_alone(place, tmp_path):
    tables = {"task": {"name": "text", **options(place, **CLASSIFY)}, "run": {"rounds": 1}, "population": {"sites": 3}}
    state = simulate(
        Scenario.from_dict(tables | {"privacy": {"epsilon": 8.0}, "secagg": {}}), tmp_path / "run", exact=True
    )
    assert len(state.round(1).closed.survivors) == 3
    assert state.initialised.parameters == 2 * 2 * 32 * 8 + 2 * 32  # two adapters in each of two layers, and the head


@pytest.mark.parametrize("more", [CLASSIFY, WRITE])
def test_under_differential_privacy_a_row_without_a_text_or_class_adds_no_gradient(place, tmp_path, more):
    from fl.policy.data import DataPolicy
    from fl.tasks.trainer.per_example import sum_gradients

    invalid = [{"text": "fever", "label": "other", "answer": "", "who": 100 + n} for n in range(10)]
    task, sums = task_in(place, **more), []
    for name, rows in (("clean", ROWS), ("mixed", ROWS + invalid)):
        (tmp_path / f"{name}.jsonl").write_text("\n".join(map(json.dumps, rows)))
        site = DataPolicy(id_column="who").restrict(Site("ward", tmp_path / f"{name}.jsonl"), protects="record")
        assert task.survey(site).refused == ()
        sums.append(sum_gradients(task, initial_arrays(task, 1), site, TRAINING, clip=1.0, seed=1))
    assert sums[1].num_examples > sums[0].num_examples
    assert sums[1].vector == pytest.approx(sums[0].vector, abs=1e-4)
