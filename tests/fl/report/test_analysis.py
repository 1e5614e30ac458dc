"""``AnalysisResult`` as text, CSV, JSON and a data frame."""

import csv
import io
import json

import pytest
from rich.cells import cell_len

from fl.errors import ConfigError
from fl.report.analysis import AnalysisResult, analysis_tables
from fl.report.export import stacked_csv, table_file_names
from tests.support import analysis_results as results
from tests.support.analysis_results import HOSTILE, term


def lines(found, width=200):
    return [" ".join(line.split()) for line in AnalysisResult(found).to_text(width).splitlines()]


def test_the_coefficient_table_has_ratios_intervals_and_p_values():
    assert lines(results.regression(without={"bern": "too few rows"})) == [
        "Logistic regression of ill",
        "",
        "term odds ratio 95 % CI p coef SE z",
        "(Intercept) 0.0408 0.00472 to 0.352 0.004 -3.200 1.100 -2.91",
        "sex 3.58 1.93 to 6.65 <0.001 1.275 0.3158 4.04",
        "cp[1] reference",
        "cp[2] 0.670 0.372 to 1.21 0.182 -0.4000 0.3000 -1.33",
        "copy aliased",
        "",
        "rows used 486",
        "rows dropped 12 with a missing value",
        "sites 3: berlin, lyon, oslo",
        "left out bern: too few rows",
        "events 225",
        "deviance 406.337",
        "",
        "The event is ill = yes.",
        "Computed from 7 sums with secure aggregation: the centre saw only totals over all sites.",
    ]


def test_a_linear_regression_has_t_statistics_and_enough_digits_for_its_standard_errors():
    found = results.regression(term("(Intercept)", 1e9 + 0.123, 0.25, has_ratio=False), ratio="", confidence=0.995)
    assert lines(found)[2:4] == [
        "term coef 99.5 % CI p SE t",
        "(Intercept) 1000000000.12 999999999.63 to 1000000000.61 <0.001 0.2500 4.00e+09",
    ]


def test_a_penalised_fit_has_no_columns_for_inference():
    assert lines(results.regression(term("age", 0.0015)))[2:4] == ["term odds ratio coef", "age 1.002 0.001500"]


def test_extreme_coefficients_keep_their_digits():
    found = results.extreme_regression()
    found["tables"]["coefficients"].append(term("tinier", 2e-15, 5e-16))
    shown = lines(found)
    assert "tiny 1.0000000015 1.0000000001 to 1.0000000030 0.040 1.534e-09 7.453e-10 2.06" in shown
    assert "huge exp(1.53e+09) exp(7.31e+07) to exp(2.99e+09) 0.040 1.534e+09 7.453e+08 2.06" in shown
    assert "negative exp(-1.53e+09) exp(-2.99e+09) to exp(-7.31e+07) 0.040 -1.534e+09 7.453e+08 -2.06" in shown
    assert "tinier exp(2.00e-15) exp(1.02e-15) to exp(2.98e-15) <0.001 2.000e-15 5.000e-16 4.00" in shown


@pytest.mark.parametrize("width", [60, 80, 100])
def test_a_narrow_terminal_gets_every_number_within_its_width(width):
    found = results.extreme_regression()
    found["tables"]["coefficients"] += [term("血压" * 40, 0.3, 0.1), term("long_" * 30, 0.4, 0.1)]
    narrow = AnalysisResult(found).to_text(width)
    assert max(map(cell_len, narrow.splitlines())) <= width
    numbers = {word for word in " ".join(lines(found, 1000)).split() if any(map(str.isdigit, word))}
    assert numbers <= set(narrow.split())
    assert "coef SE z" in " ".join(narrow.split())


def test_the_text_states_what_the_centre_saw():
    plain = " ".join(lines(results.regression(secure=False)))
    assert "without secure aggregation: the centre saw each site's sums" in plain
    private = " ".join(lines(results.curves(privacy="ε ≤ 1 at δ = 1e-05", protects="patient", rows_dropped=None)))
    assert "patients 486" in private
    assert "the sites have spent ε ≤ 1 at δ = 1e-05" in private
    assert "dropped" not in private
    assert "anonym" not in plain + private


def test_a_long_survival_table_is_abridged_with_the_ends_of_each_curve():
    short, long = lines(results.curves(times=10)), lines(results.curves(times=3000))
    assert "young 30 20 1 0 0.950 0.935 to 0.965" in short
    assert "young 20 10 not reached not reached" in short
    assert "log-rank 12.2742 1 <0.001" in short
    assert "group time at risk survival 95 % CI" in long  # the events of omitted rows would be missing from a sum
    assert {"young 30 6,000 1.000 1.000 to 1.000", "old 90000 6,001 0.667 0.590 to 0.753"} < set(long)
    assert any("24 of 6,000 rows are shown" in line and "--format csv" in line for line in long)


def test_test_metrics_are_shown_with_the_cause_of_an_undefined_one():
    shown = lines(results.trees())
    assert {"age 50.0 % 10", "test auroc 0.9123", "test f1 undefined"} < set(shown)
    assert "Test f1 is undefined: no positive prediction." in shown
    assert AnalysisResult(results.trees()).figures["auroc"] == 0.91234


def test_any_tables_of_a_custom_analysis_are_shown():
    tables = {
        "coefficients": [{"term": "a", "value": [1, 2.5], "ok": True}, {"term": "b", "more": {"x": None}}],
        "survival": [{"group": "g", "time": "soon"}],
        "empty": [],
        "blank": [{}],
        "single": [{"value": -0.5}],
    }
    found = results.result(tables, analysis="custom")
    assert {"term value ok more", "a 1, 2.5 yes –", "b – – x –", "g soon", "-0.5"} < set(lines(found))
    assert AnalysisResult(found).to_csv().splitlines()[1] == 'a,"[1, 2.5]",True,'
    assert "rows used 486" in lines(results.result({}))


def test_hostile_names_stay_text_in_a_terminal():
    text = AnalysisResult(results.hostile()).to_text(300)
    assert all(line.isprintable() for line in text.split("\n"))
    assert all(name in text for name in HOSTILE if name.isprintable())
    table = analysis_tables.side_by_side({HOSTILE[3]: results.hostile()})
    assert all(line.isprintable() for line in analysis_tables.text_table(table, 80))


def test_csv_has_full_precision_and_no_formulas():
    terms = [term(name, -1 / 3, 1e-9 / 7) for name in [*HOSTILE, "-1", "-2.5"]]
    rows = list(csv.DictReader(io.StringIO(AnalysisResult(results.regression(*terms)).to_csv(), newline="")))
    assert [row["term"] for row in rows] == [*("'" * (name[0] in "=@-") + name for name in HOSTILE), "-1", "-2.5"]
    numbers = [key for key in terms[0] if key not in ("term", "note")]
    assert [float(rows[0][key]) for key in numbers] == [terms[0][key] for key in numbers]
    assert AnalysisResult(results.hostile()).to_csv(HOSTILE[4]).startswith("\"'=HYPERLINK")


def test_the_tables_of_several_results_are_stacked_by_column_name():
    linear = results.regression(term("age", 2.0, has_ratio=False), ratio="")
    parts = [({"run": "a"}, AnalysisResult(linear)), ({"run": "b"}, AnalysisResult(results.regression(term("x", 0.0))))]
    rows = [(row["run"], row["coefficient"], row["ratio"]) for row in csv.DictReader(stacked_csv(parts).splitlines())]
    assert rows == [("a", "2.0", ""), ("b", "0.0", "1.0")]
    with pytest.raises(ConfigError, match="no table 'coefficients'"):
        stacked_csv([*parts, ({"run": "c"}, AnalysisResult(results.curves()))])


def test_file_names_of_tables_are_safe_and_distinct():
    assert table_file_names(["../a", "A", "", "a-2", "x" * 300]) == ["a", "a-2", "table", "a-2-4", "x" * 60]


def test_a_frame_has_numeric_columns_even_where_all_are_missing():
    result = AnalysisResult(results.curves())
    assert result.to_frame().shape == (20, 8)
    groups = result.to_frame("groups")
    assert groups.dtypes.astype(str).to_list()[1:] == ["int64", "int64", "float64", "float64", "float64"]
    with pytest.raises(ConfigError, match="no table 'curves'") as raised:
        result.to_frame("curves")
    assert raised.value.hint == "its tables are: survival, groups, tests"


def test_a_result_is_read_from_its_json_and_from_that_of_the_api():
    result = AnalysisResult(results.hostile())
    assert AnalysisResult.from_dict(json.loads(result.to_json())) == result
    assert AnalysisResult.from_dict({"question": "analysis", "models": [], "result": result.to_dict()}) == result
    with pytest.raises(ConfigError, match="not the result of an analysis"):
        AnalysisResult.from_dict({"question": "statistics"})
