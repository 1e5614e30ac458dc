"""A study survives a small subgroup, and neither the centre's sums nor the result reveal it."""

import contextlib
import dataclasses
import itertools
import json

import pandas as pd
import pytest

from fl.aggregation.aggregator import Aggregator
from fl.analyses import FitOptions
from fl.analyses.omissions import KEY, Omission
from fl.config import to_dict
from fl.data.access import DataAccess
from fl.errors import TooFewSitesError
from fl.journal.event_log import load_state
from fl.protocol.operations import RunQuery
from fl.protocol.port import Failure
from fl.workflows.analysis import FitAnalysis, _FitStudy
from tests.support.policies import STRICT_UNMASKED
from tests.support.rounds import fits

GLM = {"id": "model", "name": "glm", "formula": "y ~ drug", "treatment": "drug", "subgroups": ["old", "male == 1"]}
COX = GLM | {"name": "cox", "formula": "Surv(time, y) ~ drug"}
ONLY_OLD = GLM | {"subgroups": ["old"]}
AS_COLUMN = {"id": "as_column", "name": "table_one", "columns": ["old", "y"], "by": "drug", "yes_no": ["drug", "y"]}
AS_GROUPS = {"id": "as_groups", "name": "table_one", "columns": ["y"], "by": "old", "yes_no": ["y"]}
APPROVED = DataAccess(approved_analysis="study", approved_selections=True)
SMALL = (range(7), range(32), range(32))
extended = pytest.mark.extended


def patients(old):
    """Return 80 rows, of which the listed ones are old. The odd rows have an event."""
    table = pd.DataFrame(list(itertools.product((0, 1), repeat=3)) * 10, columns=["male", "drug", "y"])
    return table.assign(old=table.index.isin(old).astype(int), time=1 + table.index * 7 % 31)


@pytest.fixture
def create(tmp_path):
    """Return a study whose first site has the strict policy, and has approved it."""
    numbers = itertools.count()

    def create(*analyses, old=SMALL, secure=False, **tables):
        folder = tmp_path / str(next(numbers))
        task = {"name": "study", "analyses": list(analyses)}
        if "'old'" in str(analyses):
            task["yes_no"] = ["old"]
        study = fits.Study(folder, sites=len(old), secure=secure, task=task, **tables)
        for site, rows in zip(study.data, old, strict=True):
            study.write(site, patients(rows))
        worker = study.sites.workers["site-1"]
        home = worker.secure.directory if secure else folder
        (home / "policy.toml").write_text(STRICT_UNMASKED)
        site = dataclasses.replace(worker.site, access=APPROVED)
        study.sites.workers["site-1"] = dataclasses.replace(worker, home=home, site=site, policy=None)
        return study

    return create


def received(study):
    """Run a study; return every number, report and warning that the centre can read."""
    sums = []
    add_up = Aggregator.sum

    def record(*arguments):
        total = add_up(*arguments)
        sums.append([total.vector_P.tolist(), {site: own.tolist() for site, own in total.per_site.items()}])
        return total

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Aggregator, "sum", record)
        study.serve()
    assert sums
    return {"sums": sums, "texts": [(it.report, it.warnings, it.num_examples) for it in study.sites.seen]}


def not_estimable(part):
    """Return the variables that are marked, which must have no number at any level."""
    rows = part["tables"]["subgroups"]
    marked = list(dict.fromkeys(row["subgroup"] for row in rows if row["note"] == "not estimable"))
    for row in rows:
        if row["subgroup"] in marked:
            assert {key for key, value in row.items() if value is not None} == {"subgroup", "level", "term", "note"}
    return marked


def other_tables(part):
    return part["tables"] | {"subgroups": [row for row in part["tables"]["subgroups"] if row["subgroup"] != "old"]}


@pytest.mark.parametrize("secure", [False, pytest.param(True, marks=extended)])
@pytest.mark.parametrize("model", [GLM, pytest.param(COX, marks=extended)])
def test_the_centre_receives_the_sums_of_the_study_without_a_withheld_variable(create, model, secure):
    study = create(model, secure=secure)
    without = create(model | {"subgroups": ["male == 1"]}, secure=secure)
    assert received(study)["sums"] == received(without)["sums"]
    (part,) = study.result()["parts"]
    assert not_estimable(part) == ["old"]
    assert "too few data for a site's policy" in part["notes"][-1]
    assert other_tables(part) == without.result()["parts"][0]["tables"]


def test_unmasked_sums_do_not_depend_on_the_size_members_or_level_of_the_small_subgroup(create):
    first, *others = (
        create(AS_COLUMN, AS_GROUPS, ONLY_OLD, old=(old, range(32))) for old in (range(7), (), range(3, 80))
    )
    expected = received(first)
    for other in others:
        assert received(other) == expected
        assert other.result()["parts"] == first.result()["parts"]
    for part in first.result()["parts"][:2]:
        assert {line["column"] for line in part["tables"]["characteristics"]} == {"y"}
        assert "leaves out old" in part["notes"][-1]


@extended
def test_a_masked_table_one_is_complete_and_does_not_show_which_site_has_the_people(create):
    first = create(AS_COLUMN, AS_GROUPS, ONLY_OLD, secure=True)
    moved = create(AS_COLUMN, AS_GROUPS, ONLY_OLD, secure=True, old=(range(5), [*range(32), 37, 38], range(32)))
    alone = create(AS_COLUMN, AS_GROUPS, {"id": "model", "name": "glm", "formula": "y ~ drug"}, secure=True)
    assert received(first)["sums"] == received(alone)["sums"]
    moved.serve()
    assert moved.result()["parts"] == first.result()["parts"]
    assert first.result()["parts"][1]["tables"]["group_sizes"][2] == {"group": "yes", "rows": 71}


@pytest.mark.parametrize("model", [GLM, pytest.param(COX, marks=extended)])
def test_the_result_does_not_depend_on_the_few_events_of_a_subgroup(create, model):
    two_events = [1, 3, *range(0, 36, 2)]
    one_event = [1, 38, *range(0, 36, 2)]
    four = create(AS_COLUMN, AS_GROUPS, model, old=(two_events, two_events))
    three = create(AS_COLUMN, AS_GROUPS, model, old=(two_events, one_event))
    without = create(model | {"subgroups": ["male == 1"]}, old=(two_events, two_events))
    for study in (four, three, without):
        study.serve()
    assert four.result()["parts"] == three.result()["parts"]
    part = four.result()["parts"][2]
    assert not_estimable(part) == ["old"]
    assert other_tables(part) == without.result()["parts"][0]["tables"]
    assert not list((four.directory / "sums").glob("*"))
    stored = [path.read_bytes() for path in four.directory.rglob("*") if path.is_file()]
    assert not any(b"old: yes" in content for content in stored)


def test_the_mean_outcome_of_the_large_level_does_not_reveal_the_events_of_the_small_one(create):
    as_number = {"id": "as_number", "name": "table_one", "columns": ["y"], "by": "old"}
    two_events = [1, 3, *range(0, 36, 2)]
    study = create(as_number, ONLY_OLD, old=(two_events, two_events))
    study.serve()
    table, model = study.result()["parts"]
    assert model["summary"]["events"] == 80
    overall, *levels = table["tables"]["characteristics"]
    assert overall["mean"] == 0.5
    assert {level[key] for level in levels for key in ("mean", "sd", "median", "smd")} == {None}


@extended
@pytest.mark.parametrize("rows", [range(0, 40, 2), [row for row in range(40) if row % 4 != 1]])
def test_a_level_without_events_or_with_separation_is_not_estimable(create, rows):
    study = create(GLM, old=(rows, rows))
    study.serve()
    assert not_estimable(study.result()["parts"][0]) == ["old"]


@extended
@pytest.mark.parametrize("size", [4, 12], ids=["at the site", "at the centre"])
def test_other_subgroups_of_the_same_column_do_not_reveal_the_small_level(create, size):
    overlapping = ["stage", "stage == 'a'", "stage == 'b'"]
    study = create(GLM | {"subgroups": [*overlapping, "male == 1"], "categories": {"stage": ["a", "b", "c"]}})
    table = patients(()).assign(stage=["a"] * 48 + ["b"] * 32)
    table.loc[range(0, 2 * size, 2), "stage"] = "c"
    for site in study.data:
        study.write(site, table)
    study.serve()
    assert not_estimable(study.result()["parts"][0]) == overlapping


@extended
@pytest.mark.parametrize("other", [COX, GLM | {"family": "poisson"}], ids=["cox", "poisson"])
def test_another_model_of_the_outcome_does_not_reveal_the_few_non_events(create, other):
    two_survivors = [0, 2, *range(1, 36, 2)]
    unrelated = GLM | {"id": "unrelated", "formula": "time ~ drug", "family": "gaussian"}
    study = create(GLM, other | {"id": "other"}, unrelated, old=(two_survivors, two_survivors))
    study.serve()
    assert [not_estimable(part) for part in study.result()["parts"]] == [["old"], ["old"], []]


@extended
def test_another_models_subgroups_do_not_reveal_the_small_level(create):
    by_level = GLM | {"subgroups": ["stage"], "categories": {"stage": ["a", "b", "c"]}}
    conditions = ["stage == 'a'", "stage == 'b'"]
    study = create(by_level, by_level | {"id": "other", "subgroups": conditions})
    table = patients(()).assign(stage=["a"] * 48 + ["b"] * 32)
    table.loc[[1, *range(0, 24, 2)], "stage"] = "c"
    for site in study.data:
        study.write(site, table)
    study.serve()
    assert [not_estimable(part) for part in study.result()["parts"]] == [["stage"], conditions]


@extended
def test_a_term_that_fails_in_large_subgroups_is_named_and_spares_the_crude_model(create):
    adjusted = ONLY_OLD | {"id": "adjusted", "formula": "y ~ drug + scale(old)"}
    study = create(ONLY_OLD, adjusted, old=(range(32), range(32)))
    study.serve()
    assert [not_estimable(part) for part in study.result()["parts"]] == [[], ["old"]]
    warnings = json.dumps(load_state(study.directory).warnings)
    assert warnings.count("in adjusted, a subgroup by old is not estimable: scale(old) is undefined") == 1


@extended
@pytest.mark.parametrize("secure", [False, True])
def test_estimates_by_site_do_not_bring_a_withheld_variable_back(create, secure):
    model = ONLY_OLD | {"by_site": "drug", "site_effects": True}
    first = create(model, secure=secure)
    other = create(model, secure=secure, old=(range(3), *SMALL[1:]))
    for study in (first, other):
        for name, worker in study.sites.workers.items():
            site = dataclasses.replace(worker.site, access=APPROVED)
            study.sites.workers[name] = dataclasses.replace(worker, site=site)
    assert received(first)["sums"] == received(other)["sums"]
    (part,) = first.result()["parts"]
    assert not_estimable(part) == ["old"]
    assert part["tables"]["site_estimates"]


@extended
def test_a_variable_is_withheld_from_every_model(create):
    study = create(ONLY_OLD, ONLY_OLD | {"id": "men", "filter": "male == 1"}, old=(range(16), range(32)))
    study.serve()
    assert [not_estimable(part) for part in study.result()["parts"]] == [["old"], ["old"]]


@extended
def test_a_reduced_table_one_keeps_its_rows_and_an_empty_one_causes_a_warning(create):
    empty = {"id": "empty", "name": "table_one", "columns": ["old"]}
    study = create(AS_GROUPS, AS_COLUMN | {"complete_cases": True}, empty, ONLY_OLD)
    study.write("site-2", patients(()).assign(old=[1] * 32 + [0] * 32 + [None] * 16))
    study.serve()
    assert [part["rows"] for part in study.result()["parts"]] == [224, 224, 240]
    assert "the table empty is left out" in json.dumps(load_state(study.directory).warnings)


@extended
def test_a_subgroup_that_is_small_only_under_the_unused_row_rule_is_fitted(create):
    study = create(ONLY_OLD | {"formula": "I(y == 1 & cause == 1) ~ drug"}, old=(range(16), range(32)))
    for site, size in zip(study.data, (16, 32), strict=True):
        study.write(site, patients(range(size)).assign(cause=[None, 1] * 40))
    study.serve()
    assert not_estimable(study.result()["parts"][0]) == []


@pytest.mark.parametrize(
    ("asked", "declared", "refusal"),
    [
        (Omission(), Omission(), "a subgroup by old has too few data"),
        (Omission(("old",)), Omission(), "a subgroup by old has too few data"),
        (Omission(("old",)), Omission(("old",)), "a subgroup by old has too few data"),
        (Omission(("male",), True), Omission(("male",), True), "a subgroup by old has too few data"),
        (Omission(), Omission(("old",), True), "differs from the centre's"),
        (Omission(("old",)), Omission(("old",), True), "differs from the centre's"),
        (Omission(("old",), True), Omission(("old", "y"), True), "defines no subgroup"),
    ],
)
def test_a_site_refuses_a_query_that_leaves_out_too_little(create, asked, declared, refusal):
    study = create(AS_COLUMN, GLM)
    study.sites.use_split(study.config.analysis_split())
    worker = study.sites.workers["site-1"]
    settings = FitAnalysis(worker.task, FitOptions(), "fit")
    settings._omission = asked
    query, _ = _FitStudy(worker.task, settings).start().query()
    query.arguments[KEY] = to_dict(declared)
    reply = worker.answer(RunQuery(query=query.to_options()).request(round=0, attempt=1, seed=1), None)
    assert reply.arrays is None
    assert refusal in reply.failure.reason


@extended
@pytest.mark.parametrize("secure", [False, True])
def test_a_centre_that_ignores_the_data_check_gets_a_refusal(create, monkeypatch, secure):
    monkeypatch.setattr("fl.workflows.analysis._agree_on_omission", lambda *_, **__: Omission())
    study = create(GLM, secure=secure)
    with pytest.raises(TooFewSitesError, match=r"a subgroup by old has too few data .* remove these subgroups"):
        study.serve()
    assert not load_state(study.directory).sums


@extended
@pytest.mark.parametrize("secure", [False, True])
def test_the_variable_stays_withheld_after_a_lost_site_and_a_restart(create, secure):
    whole, troubled = (create(AS_COLUMN, COX, secure=secure) for _ in range(2))
    whole.serve()

    def disturb(site, request):
        if site == "site-1" and fits.number_of(request) == 1 and not troubled.sites.asked():
            return Failure(code="unavailable", reason="the connection was lost")
        if fits.number_of(request) == 3:
            raise KeyboardInterrupt
        return None

    troubled.sites.failure = disturb
    with contextlib.suppress(KeyboardInterrupt):
        troubled.serve()
    troubled.sites.failure = lambda site, request: None
    troubled.sites._due.clear()
    troubled.serve()
    assert troubled.sites.asked()[:4] == [1, 1, 2, 3]
    assert troubled.result()["parts"] == whole.result()["parts"]
