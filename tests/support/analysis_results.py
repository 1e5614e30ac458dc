"""Results of analyses in the format of ``measured.json``, for tests of their presentation."""

import math

HOSTILE = [
    '</text></title></svg><img src=x onerror="alert(1)">',
    "</script><script>alert(1)</script>",
    "[bold red]x[/] [/nothing] :smile:",
    "\x1b]0;title\x07\x1b[2J\u202eevil\nsecond line",
    '=HYPERLINK("http://example.org")',
    "@SUM(1,2)",
    "-1+2",
    "$\\frac{$ {{ 7 * 7 }}",
]


def result(tables, **changes):
    return {
        "question": "analysis",
        "secure": True,
        "analysis": "glm",
        "confidence": 0.95,
        "title": "Logistic regression of ill",
        "tables": tables,
        "summary": {"events": 225, "deviance": 406.336569},
        "ratio": "odds ratio",
        "notes": ["The event is ill = yes."],
        "rows": 486,
        "rows_dropped": 12,
        "sums": 7,
        "sites": ["berlin", "lyon", "oslo"],
        "without": {},
    } | changes


def term(name, coefficient=None, std_error=None, *, note="", has_ratio=True):
    """A row of the table of coefficients, with a 95 % Wald interval if it has a standard error."""
    row = {"term": name, "coefficient": coefficient, "std_error": std_error}
    row |= dict.fromkeys(("statistic", "p_value", "lower", "upper"))
    if std_error:
        z, margin = coefficient / std_error, 1.959964 * std_error
        row |= {"statistic": z, "p_value": math.erfc(abs(z) / math.sqrt(2))}
        row |= {"lower": coefficient - margin, "upper": coefficient + margin}
    for ratio, key in (("ratio", "coefficient"), ("ratio_lower", "lower"), ("ratio_upper", "upper")) * has_ratio:
        row[ratio] = None if row[key] is None or row[key] > 709 else math.exp(row[key])
    return row | {"note": note}


def regression(*terms, **changes):
    usual = [
        term("(Intercept)", -3.2, 1.1),
        term("sex", 1.275006, 0.315787),
        term("cp[1]", note="reference"),
        term("cp[2]", -0.4, 0.3),
        term("copy", note="aliased"),
    ]
    return result({"coefficients": list(terms or usual)}, **changes)


def extreme_regression():
    """Columns scaled by 1e9 and 1e-9, and an interval that covers everything."""
    return regression(
        term("tiny", 1.5339e-9, 7.453e-10),
        term("huge", 1.5339e9, 7.453e8),
        term("negative", -1.5339e9, 7.453e8),
        term("wide", 0.5, 300.0),
        term("usual", 0.7, 0.2),
    )


def curves(groups=("young", "old"), times=10, **changes):
    """Survival curves in which one row of a group has an event at each time, and half of the rows remain."""
    rows = []
    for number, group in enumerate(groups):
        size = (2 + number) * times
        for time in range(1, times + 1):
            survival = 1 - time / size
            counts = {"time": 30.0 * time, "at_risk": size - time + 1, "events": 1}
            counts["censored"] = size - times if time == times else 0
            rows.append(
                {"group": group, **counts, "survival": survival, "lower": survival**1.3, "upper": survival**0.7}
            )
    medians = dict.fromkeys(("median", "median_lower", "median_upper"))
    totals = [{"group": group, "rows": (2 + i) * times, "events": times} | medians for i, group in enumerate(groups)]
    tests = [{"test": "log-rank", "chi_squared": 12.2742, "df": 1, "p_value": 0.00046}]
    about = {"analysis": "kaplan_meier", "title": "Kaplan-Meier estimate", "ratio": "", "summary": {}, "notes": []}
    return result({"survival": rows, "groups": totals, "tests": tests}, **about | changes)


def trees(columns=("age", "sex", "cp")):
    total = len(columns) * (len(columns) + 1) / 2
    rows = [{"column": name, "gain_share": (len(columns) - i) / total, "splits": 10} for i, name in enumerate(columns)]
    evaluation = {"rows": 120, "metrics": {"auroc": 0.91234, "f1": None}, "undefined": {"f1": "no positive prediction"}}
    return result({"importance": rows}, analysis="gbdt", title="Boosted trees", ratio="", evaluation=evaluation)


def hostile():
    """Every kind of table, with markup, control characters and formulas wherever a user's text can occur."""
    tables = regression(*(term(name, -0.5, 0.2) for name in HOSTILE))["tables"]
    tables |= curves(HOSTILE)["tables"] | trees(HOSTILE)["tables"]
    tables |= {name: [{name: name, "n": -1.5}] for name in [*HOSTILE[:5], "../../escape"]}
    texts = {"title": HOSTILE[0] + HOSTILE[3], "notes": HOSTILE, "ratio": HOSTILE[0]}
    return result(tables, **texts, summary={name: name for name in HOSTILE}, without={"bern": HOSTILE[3]})
