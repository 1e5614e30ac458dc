"""The task text, on tiny language models with a few thousand random parameters."""

import csv
import dataclasses
import json
import shutil
import subprocess

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

from fl import Text, disclosure
from fl.arrays import vector_of
from fl.data import data_warnings
from fl.data.access import DataAccess
from fl.errors import ConfigError, FLError, TaskError
from fl.journal.checkpoint import model_path
from fl.policy.owner_policy import OwnerPolicy
from fl.runfile import RunConfig
from fl.tasks import Site, TrainingConfig, create, load_model
from fl.tasks.trainer.loop import evaluate, initial_arrays, train
from fl.tasks.weights.frozen import BaseMismatchError
from simulations import Scenario, simulate
from tests.support import old_release
from tests.support.errors import raises_error
from tests.support.pages import ROOT
from tests.support.rounds.working import WorkingSites, serve
from tests.support.text_tables import write_rows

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
    special = {f"{name}_token_id": 1 for name in ("pad", "bos", "eos", "cls", "sep")}
    labels = {0: "BENIGN", 1: "URGENT"}
    torch.manual_seed(1)
    for name, model in {
        "llama": hf.LlamaForCausalLM(hf.LlamaConfig(**sizes, tie_word_embeddings=True)),
        "bert": hf.BertForMaskedLM(hf.BertConfig(**sizes)),
        "albert": hf.AlbertForMaskedLM(hf.AlbertConfig(**sizes)),
        "modernbert": hf.ModernBertForMaskedLM(hf.ModernBertConfig(**sizes, **special)),
        "classifier": hf.DistilBertForSequenceClassification(
            hf.DistilBertConfig(**sizes, hidden_dim=8, id2label=labels)
        ),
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


@pytest.mark.extended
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
@pytest.mark.extended
def test_under_differential_privacy_a_row_without_a_text_or_class_adds_no_gradient(place, tmp_path, more):
    from fl.policy.data import DataPolicy
    from fl.tasks.per_example.sums import sum_gradients

    invalid = [{"text": "fever", "label": "other", "answer": "", "who": 100 + n} for n in range(10)]
    task, sums = task_in(place, **more), []
    for name, rows in (("clean", ROWS), ("mixed", ROWS + invalid)):
        (tmp_path / f"{name}.jsonl").write_text("\n".join(map(json.dumps, rows)))
        policy = OwnerPolicy(data=DataPolicy(id_column="who"))
        site = policy.restrict(Site("ward", tmp_path / f"{name}.jsonl"), "record", is_masked=False)
        assert task.survey(site).refused == ()
        sums.append(sum_gradients(task, initial_arrays(task, 1), site, TRAINING, clip=1.0, seed=1))
    assert sums[1].num_examples > sums[0].num_examples
    assert sums[1].vector == pytest.approx(sums[0].vector, abs=1e-4)


TOKENS = torch.tensor([[6, 7, 2]])
THREE = {"classes": ["benign", "urgent", "other"]}


def perturbed(task):
    generator = np.random.default_rng(1)
    return {name: generator.normal(it, 0.2).astype(np.float32) for name, it in initial_arrays(task, 1).items()}


@pytest.mark.parametrize(
    ("base", "layers", "is_safetensors"),
    [("bert", [], True), ("bert", ["dense"], True), ("albert", [], False), ("modernbert", [], True)],
)
def test_peft_gives_the_same_logits_for_a_base_without_a_pooler(place, tmp_path, base, layers, is_safetensors):
    from peft import AutoPeftModelForSequenceClassification

    task = task_in(place, base=base, target_modules=layers, keep_head=False, **THREE)
    model = load_model(task, perturbed(task)).eval()
    model.peft.save_pretrained(tmp_path, safe_serialization=is_safetensors)
    theirs = AutoPeftModelForSequenceClassification.from_pretrained(tmp_path, num_labels=3)
    torch.testing.assert_close(theirs(TOKENS).logits, model(TOKENS))


def test_a_pretrained_head_is_not_discarded_unasked(place):
    with raises_error(TaskError, key="task.keep_head"):
        initial_arrays(Text(base=place / "modernbert", max_tokens=12, **THREE), 1)


@pytest.mark.parametrize("keep_head", [False, True])
def test_a_pretrained_head_is_kept_or_replaced_by_a_working_one(place, keep_head):
    with data_warnings.collect() as warnings:
        arrays = initial_arrays(Text(base=place / "modernbert", max_tokens=12, keep_head=keep_head, **THREE), 1)
    head = "peft.base_model.model.head.modules_to_save.default"
    stored = load_file(place / "modernbert/model.safetensors")
    assert np.array_equal(arrays[f"{head}.dense.weight"], stored["head.dense.weight"].numpy()) == bool(keep_head)
    assert (arrays[f"{head}.norm.weight"] == 1).all()
    assert not warnings


def test_a_subclass_with_its_own_keep_head_is_refused():
    with pytest.raises(ConfigError, match=r"Custom\.keep_head redefines the built-in option"):

        class Custom(Text):
            keep_head: int = 64


def test_a_kept_classifier_starts_with_the_logits_of_transformers(place):
    from transformers import AutoModelForSequenceClassification

    task = task_in(place, base="classifier", keep_head=True, **CLASSIFY)
    theirs = AutoModelForSequenceClassification.from_pretrained(task.base)
    torch.testing.assert_close(load_model(task, initial_arrays(task, 1)).eval()(TOKENS), theirs(TOKENS).logits)
    with raises_error(TaskError, key="task.classes"):
        dataclasses.replace(task, classes=("urgent", "benign")).model()


def test_a_confined_site_sends_a_head_only_from_a_declared_directory(place, tmp_path):
    site = Site("ward", tmp_path, access=DataAccess(is_confined=True))
    task_in(place, **CLASSIFY).check_access(site)
    with pytest.raises(TaskError, match="not in a directory that the site's owner has declared"):
        task_in(place, keep_head=True, **CLASSIFY).check_access(site)


def one_round(place, directory, initial_model=None, tables=(), **more):
    tables = {
        "task": {"name": "text", **options(place, **CLASSIFY, **more)},
        "population": {"sites": 3},
        **dict(tables),
    }
    tables["run"] = {"rounds": 1} | ({"initial_model": str(initial_model)} if initial_model else {})
    return simulate(Scenario.from_dict(tables), directory, exact=True)


@pytest.mark.extended
@pytest.mark.parametrize("tables", [{}, {"privacy": {"epsilon": 8.0}, "secagg": {}}])
def test_a_run_refuses_to_discard_a_classifier_unasked(place, tmp_path, tables):
    with pytest.raises(FLError, match=r"pretrained layers.*task\.keep_head"):
        one_round(place, tmp_path / "run", None, tables, base="classifier")


@pytest.fixture(scope="module")
def stored(place):
    assert not any(one_round(place, place / "run", tables={"secagg": {}}).data_warnings.values())
    return model_path(place / "run", 1)


@pytest.mark.parametrize(
    ("key", "value"), [("alpha", 128), ("lora_factors", "both"), ("rank", 4), ("target_modules", ["q_proj"])]
)
def test_a_model_file_is_refused_with_the_option_that_differs(place, stored, tmp_path, key, value):
    with raises_error(TaskError, key=f"task.{key}"):
        load_model(task_in(place, **CLASSIFY, **{key: value}), stored)
    with pytest.raises(FLError, match=f"task.{key} is"):
        one_round(place, tmp_path / "run", stored, **{key: value})


def test_the_same_alpha_and_a_file_without_one_are_accepted(place, stored, tmp_path):
    one_round(place, tmp_path / "run", stored, alpha=16.0)
    load_model(task_in(place, **CLASSIFY), model_path(tmp_path / "run", 1))
    save_file(load_file(stored), tmp_path / "released.safetensors")
    load_model(task_in(place, **CLASSIFY, alpha=128), tmp_path / "released.safetensors")


@dataclasses.dataclass(frozen=True, kw_only=True)
class Strong(Text):
    alpha: float | None = 64.0


def test_a_subclass_may_have_its_own_default_alpha(place, tmp_path):
    name = f"{__name__}:Strong"
    one_round(place, tmp_path / "run", name=name)
    file = model_path(tmp_path / "run", 1)
    load_model(create(name, options(place, **CLASSIFY)), file)
    load_model(task_in(place, **CLASSIFY, alpha=64), file)
    with raises_error(TaskError, key="task.alpha"):
        load_model(create(name, options(place, **CLASSIFY, alpha=16)), file)
    with pytest.raises(FLError, match=r"task\.alpha is 16"):
        one_round(place, tmp_path / "next", file, name=name, alpha=16)


def test_an_evaluation_refuses_another_alpha(place, stored, tmp_path):
    task = {"name": "text", **options(place, **CLASSIFY, alpha=128)}
    config = RunConfig.from_dict({"task": task, "measure": {"question": "evaluation", "models": [str(stored)]}})
    with raises_error(ConfigError, key="task.alpha"):
        serve(tmp_path / "run", config, WorkingSites(config, dict.fromkeys("ab", place / "notes.jsonl")), None)


def test_a_peft_adapter_is_refused_as_a_model_file_with_a_workaround(place, tmp_path):
    task = task_in(place, **CLASSIFY)
    task.model().peft.save_pretrained(tmp_path / "adapter")
    file = tmp_path / "adapter/adapter_model.safetensors"
    for path in (file, file.parent):
        with raises_error(ConfigError, key="run.initial_model") as caught:
            one_round(place, tmp_path / "run", path)
        assert "merge_and_unload" in caught.value.hint
    with pytest.raises(TaskError, match="a PEFT adapter"):
        load_model(task, file)


@pytest.mark.parametrize(
    ("more", "words"),
    [({"text": ["a", "b"]}, "pairs"), ({"prompt": "a"}, "pairs"), ({"target": ["a", "b"]}, "several labels")],
)
def test_pairs_and_several_labels_are_refused_with_a_workaround(place, more, words):
    with pytest.raises(ConfigError) as caught:
        task_in(place, **CLASSIFY, **more)
    assert words in caught.value.hint


@pytest.mark.parametrize("name", ["t.json", "t.jsonl", "t.parquet"])
def test_lists_of_labels_are_refused_with_a_workaround(place, tmp_path, name):
    write_rows(tmp_path / name, [{"text": "fever", "label": ["benign", "urgent"]}] * 2)
    with pytest.raises(TaskError) as caught:
        task_in(place, **CLASSIFY).train_data(Site("ward", tmp_path))
    assert "several labels" in disclosure.public(caught.value)


RELEASED_LOGITS = f"""
import json, sys, torch
from fl.tasks import create, load_model
for options, file in json.loads(sys.argv[1]):
    print(load_model(create("text", options), file).eval()(torch.tensor({TOKENS.tolist()})).tolist())
"""


@pytest.mark.extended
@pytest.mark.parametrize("commit", ["9738fb56", "aa465822"])
def test_a_model_file_has_the_same_base_and_logits_in_an_earlier_release(place, tmp_path, commit):
    models = []
    for base in ("bert", "modernbert", "classifier"):
        one_round(place, tmp_path / base, base=base, alpha=128, keep_head=False)
        models.append((options(place, base, alpha=128, **CLASSIFY), str(model_path(tmp_path / base, 1))))
    argv = [old_release.install(tmp_path / "release", commit), "-I", "-c", RELEASED_LOGITS, json.dumps(models)]
    printed = subprocess.run(argv, stdout=subprocess.PIPE, text=True, check=True).stdout
    for (table, file), line in zip(models, printed.splitlines(), strict=True):
        torch.testing.assert_close(
            load_model(create("text", table), file).eval()(TOKENS), torch.tensor(json.loads(line))
        )
