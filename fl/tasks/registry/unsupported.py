"""Options that users of other software look for in the built-in analyses and ``text``, and what to do without them."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from fl.errors import ConfigError

_WORKAROUNDS = {
    "weights weight weights_col case_weights freq freq_weights sample_weight trials": (
        "glm and cox have task.weights, and glm has task.trials; otherwise, repeat each row in the sites' tables"
    ),
    "entry entry_col entry_time start stop time2 truncation": "cox and kaplan_meier have task.entry and task.time",
    "formula terms interaction interactions splines transform": (
        'kaplan_meier, glm and cox have task.formula, such as "y ~ arm * sex + log(crp)"'
    ),
    "strata stratify": "cox has task.strata and kaplan_meier has task.by; otherwise adjust for the column",
    "subset where": 'select rows with task.filter, such as filter = "age >= 18"',
    "cluster cluster_col": "task.group gives clustered standard errors",
    "link": "glm always uses the canonical link of task.family; leave the key out",
    "reference ref": "the reference is the first value in task.categories",
}

NO_PAIRS = "sentence pairs are not supported, so join both texts in one column"
ONE_LABEL = "several labels per text are not supported, so train one model for each label, or combine them in one class"


def check_text_columns(options: Mapping[str, object]) -> None:
    """Refuse a list of columns where the task ``text`` takes one."""
    for key, hint in (("text", f"{NO_PAIRS}; for generation, task.prompt takes a list"), ("target", ONE_LABEL)):
        if isinstance(options.get(key), list | tuple):
            raise ConfigError(f"task.{key} is a list, but must name one column", hint=hint, key=f"task.{key}")


def check_keys(name: str, keys: Iterable[str], known: Collection[str]) -> None:
    """Refuse such an option with its workaround, instead of suggesting a key that only looks similar."""
    for key in keys:
        for spellings, workaround in _WORKAROUNDS.items():
            if key in spellings.split() and key not in known:
                raise ConfigError(f"unknown key task.{key}: this option does not exist in {name}", hint=workaround)
