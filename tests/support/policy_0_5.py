"""The rules of release 0.5.0 for the permissions of ``policy_probes``, and the files that it accepted.

This follows that release's manual and source, and shares nothing with ``fl.policy``.
"""

from hypothesis import strategies as st

from tests.support.policy_probes import CODES, COLUMNS, FILTER, HALF, LISTED, PUBLISHER, ROWS

KEYS = {
    "apps.allow": [[], [LISTED]],
    "apps.sent_bases": [False, True],
    "data.min_rows": [1, 5, 50],
    "data.min_people": [0, 20],
    "data.secagg_only": [False, True],
    "data.queries_per_day": [5],
    "data.holdouts": [[], [HALF], [{"folds": 5}], "any"],
    "data.intervals": [False, True],
    "analyses.allow": [[], ["glm"], ["gbdt", "custom"]],
    "analyses.max_terms_per_row": [0.1, 1.0],
    "analyses.max_sums": [100, 1000],
    "analyses.min_cell": [1, 3],
    "privacy.required": [False, True],
    "privacy.epsilon": [8.0],
    "privacy.epsilon_per_run": [4.0],
    "privacy.group": ["patient"],
    "secagg.required": [False, True],
    "secagg.privacy_required": [False, True],
}
KEYS_FROM_FORMAT_2 = {
    "apps.builtin": [False, True],
    "apps.trusted_keys": [[], [PUBLISHER]],
    "approvals.enabled": [False, True],
    "approvals.hold_small_changes": [False, True],
    "data.min_cell": [1, 9],
    "data.columns": [COLUMNS],
    "data.id_column": ["patient"],
    "privacy.allow_unprotected": [False, True],
}
DATASETS = st.fixed_dictionaries(
    {},
    optional={
        "name": st.just("sepsis"),
        "columns": st.just(COLUMNS),
        "id_column": st.just("patient"),
        "allow": st.just({"missing_values": CODES, "settings": {"filter": [FILTER]}}),
    },
)


@st.composite
def files(draw):
    """Draw a valid file with few keys, because the missing ones matter."""
    version = draw(st.sampled_from([None, 1, 2, 3]))
    choices = KEYS | (KEYS_FROM_FORMAT_2 if version in (2, 3) else {})
    keys = {key: draw(st.sampled_from(choices[key])) for key in draw(st.lists(st.sampled_from([*choices]), max_size=6))}
    if keys.get("privacy.required") or keys.get("secagg.privacy_required"):
        keys.pop("privacy.allow_unprotected", None)
    tables = {"version": version} if version else {}
    for dotted, value in keys.items():
        table, key = dotted.split(".")
        spellings = [key, "questions_per_day"] if key == "queries_per_day" else [key]
        tables.setdefault(table, {})[draw(st.sampled_from(spellings))] = value
    return tables


class Rules:
    """A policy file and a dataset under 0.5.0."""

    def __init__(self, tables, dataset):
        self.version, self.dataset = tables.get("version", 1), dataset
        self.apps, self.data, self.analyses, self.privacy, secagg = (
            tables.get(name, {}) for name in ("apps", "data", "analyses", "privacy", "secagg")
        )
        data, privacy = self.data, self.privacy
        self.is_versioned = self.version > 1
        self.requires_masks = secagg.get("required", False)
        self.requires_noise = privacy.get("required") or secagg.get("privacy_required")
        has_budget = "epsilon" in privacy or "epsilon_per_run" in privacy
        self.is_protected = self.requires_masks or self.requires_noise or has_budget
        budget_binds = self.is_versioned and has_budget and not privacy.get("allow_unprotected")
        self.answers_plainly = not (self.requires_masks or self.requires_noise or budget_binds)
        self.needs_noise = self.requires_noise or budget_binds
        self.has_limits = data.get("min_rows", 1) > 1 or data.get("min_people") or data.get("secagg_only")
        self.counts_queries = "queries_per_day" in data or "questions_per_day" in data
        self.min_cell = data.get("min_cell", 5) if self.is_versioned else 1
        self.has_ids = "id_column" in dataset or (self.is_versioned and ("id_column" in data or "group" in privacy))
        self.has_columns = "columns" in dataset or "columns" in data

    def allowed(self):
        """Return the names of the permissions that needed no approval."""
        found = self._code() | self._selections() | self._analyses() | self._results()
        return {name for name, is_allowed in found.items() if is_allowed}

    def _code(self):
        listed = self.apps.get("allow")
        is_listed = LISTED in (listed or [])
        allows_any = listed is None and not (self.is_versioned and self.is_protected)
        allows_built_in = self.apps.get("builtin", True) if self.is_versioned else allows_any
        return {
            "built-in code": allows_built_in,
            "listed built-in code": is_listed or allows_built_in,
            "listed code": is_listed or allows_any,
            "signed code": PUBLISHER in self.apps.get("trusted_keys", []) or allows_any,
            "other code": allows_any,
            "sent base": self.apps.get("sent_bases"),
        }

    def _selections(self):
        is_declared = self.version == 3 and "allow" in self.dataset
        noise_suffices = self.version < 3 or "epsilon" in self.privacy
        restricts_data = self.is_versioned or self.has_limits or self.counts_queries or self.is_protected
        checks_filters = restricts_data or self.analyses.get("min_cell", 1) > 1 or self.has_columns or self.has_ids
        if "holdouts" in self.data:
            allows_holdout = self.data["holdouts"] in ("any", [HALF])
        else:
            allows_holdout = not (self.is_versioned or self.has_limits or self.requires_masks)
        return {
            "codes": self.version < 3 or is_declared,
            "private codes": noise_suffices or is_declared,
            "filter": not checks_filters or is_declared,
            "holdout": allows_holdout,
            "private holdout": noise_suffices or allows_holdout,
            "other column": not self.has_columns,
            "path": not (self.is_versioned or "name" in self.dataset),
            "private group": not (self.is_versioned or self.has_ids),
        }

    def _analyses(self):
        is_restrictive = self.is_versioned or self.has_limits or self.counts_queries or self.requires_masks
        kinds = self.analyses.get("allow", [] if is_restrictive else ["glm", "custom"])
        max_sums = self.analyses.get("max_sums", 200 if self.is_versioned or self.counts_queries else float("inf"))
        terms_per_row = self.analyses.get("max_terms_per_row", 0.33 if self.is_versioned else float("inf"))
        return {
            "glm": "glm" in kinds,
            "gbdt": "gbdt" in kinds,
            "long fit": "custom" in kinds and max_sums >= 300,
            "wide fit": "custom" in kinds and terms_per_row >= 0.5 and self._answers_query(ROWS),
        }

    def _results(self):
        found = {}
        for name, rows in {"all": ROWS, "8": 8, "3": 3}.items():
            found[f"query of {name} rows"] = self._answers_query(rows)
            found[f"training on {name} rows"] = self._trains(rows)
        hides_counts = self.is_versioned and self.data.get("secagg_only")
        limits_results = self.is_versioned or self.has_limits or self.counts_queries or self.is_protected
        return found | {
            "small count": self._trains(ROWS) and self.min_cell == 1 and not hides_counts,
            "row number": not self.is_versioned and not self.requires_noise,
            "intervals": self.data.get("intervals", not limits_results) and not self.needs_noise,
        }

    def _has_enough(self, rows):
        people = rows if self.has_ids else 0
        return rows >= max(self.data.get("min_rows", 1), self.min_cell) and people >= self.data.get("min_people", 0)

    def _answers_query(self, rows):
        return self.answers_plainly and not self.data.get("secagg_only") and self._has_enough(rows)

    def _trains(self, rows):
        return self.answers_plainly and (not self.is_versioned or self._has_enough(rows))
