"""Four sites with planted values, a default run file for each kind of task, and a search for a site's own numbers."""

import contextlib
import dataclasses
import json
import re
import sqlite3
from collections.abc import Mapping

import numpy as np
import pandas as pd
from PIL import Image
from safetensors.numpy import load_file

from edge.owner.approvals import decisions, store
from fl.policy.loader import Policy
from fl.queries.base import HEAD
from tests.support.task_projects import write

ROWS = {"athens": 347, "berlin": 433, "lisbon": 541, "oslo": 659}
WORDS = ["<unk>", "</s>", "fever", "cough", "calm", "sleeps", "the", "patient"]
WIDTH = 24
"""The script and the task use so many records as their update."""

SCRIPT = f"""\
import argparse
import numpy as np
from fedfleet_script import report, rounds

parser = argparse.ArgumentParser()
parser.add_argument("--data")
table = np.loadtxt(f"{{parser.parse_args().data}}/patients.csv", delimiter=",", skiprows=1)
model = {{"low": table[:, :2].min(0), "high": table[:, :2].max(0), "w": np.zeros({WIDTH})}}
for _ in rounds(model, examples=len(table), evaluate=lambda: {{"loss": table[1, 0], "examples": len(table) - 200}}):
    model["w"] = model["w"] + table[:{WIDTH}, 1]
    report(loss=table[0, 0])
"""

TASK = f"""\
import contextlib
import numpy as np
import torch
import fl
from fl.errors import TaskError
from fl.tasks import current_site

class Planted(fl.Task):
    def model(self):
        model = torch.nn.Linear({WIDTH}, 2)
        model.register_buffer("high", torch.zeros(1))
        with contextlib.suppress(TaskError):  # only a site has data
            model.high += self._rows(current_site())[0].max()
        return model

    def _rows(self, site):
        table = np.loadtxt(site.data_dir / "patients.csv", delimiter=",", skiprows=1, dtype="f4")
        inputs = np.stack([np.roll(table[:, 1], shift) for shift in range({WIDTH})], axis=1)
        return torch.from_numpy(inputs), torch.from_numpy(table[:, 2]).long()

    def train_data(self, site):
        return torch.utils.data.TensorDataset(*(part[200:] for part in self._rows(site)))

    def evaluation_data(self, site):
        return torch.utils.data.TensorDataset(*(part[:200] for part in self._rows(site)))
"""

TASKS = {
    "digits": {"name": "digits"},
    "images": {"name": "images", "classes": ["dark", "light"], "size": 8, "width": 8},
    "tabular": {"name": "tabular", "columns": ["age", "crp"], "target": "ill", "classes": [0, 1]},
    "text": {"name": "text", "classes": ["benign", "urgent"]},
    "analysis": {"name": "glm", "formula": "ill ~ age + crp"},
    "script": {"name": "train.py", "arguments": "--data {data}"},
    "task": {"name": "planted_task:Planted"},
}


def table_of(site):
    """Return a site's patients. Its first two ages are the script's metrics."""
    generator = np.random.default_rng(ROWS[site])
    age, crp = generator.uniform(20, 90, ROWS[site]), generator.normal(0, 1, ROWS[site])
    return pd.DataFrame({"age": age, "crp": crp, "ill": (crp + generator.normal(0, 1, len(crp)) > 0).astype(int)})


def write_data(kind, site, directory):
    directory.mkdir(parents=True, exist_ok=True)
    table = table_of(site)
    generator = np.random.default_rng(len(table))
    if kind == "digits":
        np.savez(
            directory / "digits.npz", images=generator.integers(0, 17, (len(table), 8, 8)), labels=table.index % 10
        )
    elif kind == "images":
        for number, is_light in enumerate(table["ill"]):
            folder = directory / ("light" if is_light else "dark")
            folder.mkdir(exist_ok=True)
            pixels = generator.integers(0, 200, (8, 8, 3), np.uint8) + np.uint8(20 * is_light)
            Image.fromarray(pixels).save(folder / f"{number}.png")
    elif kind == "text":
        texts = [" ".join(generator.choice(WORDS[2:], 8)) for _ in table.index]
        notes = pd.DataFrame({"text": texts, "label": np.where(table["ill"], "urgent", "benign")})
        notes.to_csv(directory / "notes.csv", index=False)
    else:
        table.to_csv(directory / "patients.csv", index=False)


def write_project(kind, directory):
    """Write a kind's code or base model, and return a run file that has only its task and a short length."""
    task = dict(TASKS[kind])
    write(directory, {"train.py": SCRIPT, "planted_task.py": TASK})
    if kind == "text":
        task["base"] = str(_write_language_model(directory / "base"))
    return {"task": task} if kind == "analysis" else {"task": task, "run": {"rounds": 2}}


def _write_language_model(directory):
    import tokenizers
    import transformers

    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: n for n, word in enumerate(WORDS)}, "<unk>"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    transformers.set_seed(1)
    transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=len(WORDS), **sizes)).save_pretrained(directory)
    transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="</s>").save_pretrained(directory)
    return directory


def approve_pending(home):
    for entry in store.pending(home):
        decisions.approve(home, Policy.from_file(home.policy), entry, "2999-01-01", accept_risk=True)


@dataclasses.dataclass
class OwnNumbers:
    """What only one site should know."""

    counts: set = dataclasses.field(default_factory=set)
    metrics: set = dataclasses.field(default_factory=set)
    records: set = dataclasses.field(default_factory=set)
    updates: list = dataclasses.field(default_factory=list)

    @classmethod
    def planted_at(cls, site):
        table = table_of(site)
        columns = table[["age", "crp"]]
        return cls(
            counts={len(table), len(table) - 200},
            metrics={*table["age"][:2]},
            records={*columns.min(), *columns.max()},
            updates=[table["crp"][:WIDTH].to_numpy()],
        )

    def add(self, result):
        """Add what the site has computed for a request. Small counts and round numbers would be found anywhere."""
        self.counts |= {count for count in (result.num_examples, result.rows) if count > 50}
        numbers = [float(number) for number in (*result.metrics.values(), *result.sums.values())]
        self.metrics |= {number for number in numbers if abs(round(number, 3) - number) > 1e-6 * abs(number)}
        arrays = [*(result.arrays or {}).values(), *([] if result.vector_P is None else [result.vector_P])]
        self.updates += [np.array(array, float).ravel() for array in arrays if len(np.unique(array)) >= 8]


_NUMBER = re.compile(r"(?<![\w.:/=-])-?\d+(?:,\d{3})*(?:\.\d+)?(?:e-?\d+)?(?![\w:/-]|\.\d| ?(?:ms|s|bytes|k?B)\b)")
_BOOKKEEPING = re.compile(r"(?:^|_)(?:s|ms|at|bytes|seq|id|pid|port|line)$|^bytes")
"""The keys of times, sizes and serial numbers, which match a count by chance."""


class Search:
    """Collects the numbers and arrays that the centre has, each with its place."""

    def __init__(self):
        self.numbers = []
        self.arrays = []
        self.masked = []
        self.binaries = []

    def add(self, place, value, key=""):
        if dataclasses.is_dataclass(value):
            value = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
        if isinstance(value, np.ndarray):
            self.arrays.append((f"{place} {key}", value.astype(float).ravel()))
        elif isinstance(value, Mapping):
            for name, item in value.items():
                self.add(place, item, str(name))
        elif isinstance(value, list | tuple):
            for item in value:
                self.add(place, item, key)
        elif isinstance(value, bytes):
            self._add_bytes(place, value, key)
        elif isinstance(value, str):
            self._add_text(place, value, key)
        elif isinstance(value, int | float | np.number) and not _BOOKKEEPING.search(key):
            self.numbers.append((f"{place} {key}", float(value)))

    def _add_bytes(self, place, content, key):
        try:
            self._add_text(place, content.decode(), key)
        except UnicodeDecodeError:
            self.binaries.append((place, content))

    def _add_text(self, place, text, key):
        while (text := text.strip()).startswith(("{", "[")):  # more documents or a signature may follow
            try:
                document, end = json.JSONDecoder().raw_decode(text)
            except ValueError:
                break
            self.add(place, document, key)
            text = text[end:]
        if "\n" in text:
            self.add(place, text.splitlines(), key)
        elif " " in text:
            text = re.sub(r"\d\d:\d\d:\d\d[,.]\d+|(?:pid|process|port|line) \d+", "", text)
            self.numbers += [(f"{place}: {text[:200]}", float(n.replace(",", ""))) for n in _NUMBER.findall(text)]

    def add_files(self, directory):
        for path in filter(lambda path: path.is_file(), sorted(directory.rglob("*"))):
            place = str(path.relative_to(directory))
            with contextlib.suppress(FileNotFoundError):  # a running centre's temporary file
                content = path.read_bytes()
                if path.suffix == ".safetensors":
                    self.add(place, load_file(path))
                elif content.startswith(b"SQLite format 3"):
                    self._add_database(place, path)
                else:
                    self.add(place, content)

    def _add_database(self, place, path):
        with contextlib.closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as database:
            database.row_factory = sqlite3.Row
            for (table,) in database.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall():
                self.add(f"{place} {table}", [dict(row) for row in database.execute(f'SELECT * FROM "{table}"')])

    def findings(self, own):
        """Return the places of a site's own numbers, by their kind."""
        found = {
            "count": [place for place, number in self.numbers if number in own.counts],
            "metric": self._places_of(own.metrics),
            "record": self._places_of(own.records),
            "update": [place for update in own.updates for place in self._places_of_update(update)],
        }
        found["count"] += [place for place, array in self.arrays if own.counts.intersection(array[:HEAD])]
        found["record"] += [
            place
            for place, array in self.arrays
            if array.size <= WIDTH and any(np.isclose(array, value, rtol=1e-7, atol=0).any() for value in own.records)
        ]
        return {kind: sorted(set(places)) for kind, places in found.items() if places}

    def _places_of(self, values):
        numbers = np.array([number for _, number in self.numbers])
        matches = [np.flatnonzero(np.isclose(numbers, value, rtol=1e-7, atol=0)) for value in values]
        return ["{} ({})".format(*self.numbers[index]) for indices in matches for index in indices]

    def _places_of_update(self, update):
        """Find it as a part of any array or file, or merely scaled and rounded at the start of a masked vector."""
        peak = int(np.abs(update).argmax())
        tolerance = 1e-5 * abs(update[peak])
        for place, array in self.arrays:
            for start in np.flatnonzero(np.abs(array - update[peak]) <= tolerance) - peak:
                window = array[max(0, start) : start + update.size]
                if window.size == update.size and np.abs(window - update).max() <= tolerance:
                    yield place
        for place, content in self.binaries:
            if any(update.astype(dtype).tobytes() in content for dtype in ("<f4", "<f8")):
                yield place
        for place, content in self.masked if update.size >= WIDTH else ():
            for dtype in ("<i2", "<i4", "<i8"):
                if len(content) >= update.size * np.dtype(dtype).itemsize:
                    integers = np.frombuffer(content, dtype, update.size).astype(float)
                    if integers.std() and abs(np.corrcoef(integers, update)[0, 1]) > 0.99:
                        yield place
