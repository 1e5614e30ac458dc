"""Draws regressions with formulas, filters and tables with missing values, each from its seed."""

import random
import re

import numpy as np
import pandas as pd

from fl.data.grammar import parse

ROWS, SITES = 240, 2
LEVELS = {"arm": ["a", "b", "c"], "sex": ["f", "m"]}
YES_NO, DATES = ("p", "q"), ("start", "end")

# A capitalised word in braces is drawn from its entry. At the depth limit, only an entry's first text is used.
GRAMMAR = {
    "Number": (
        "x; z; k; dose; x; z; as.numeric(end - start); floor(log10(dose)); log2(dose); x^k; -k^2",
        "({Number} + {Number}); {Number} - {Number}; {Number} * {Number}; {Number}/4; abs({Number}); floor({Number});"
        "log1p(abs({Number})); sqrt(abs({Number})); exp(-abs({Number})/99); pmin({Number}, {Number});"
        "ifelse({Test}, {Number}, {Number}); ifelse({Test}, 0, {Number}); ifelse(is.na(x), 0, x); as.numeric({Test});"
        "({Test}) * {Number}; ifelse(z > 0, log(z), {Number}); pmax({Number}, 1)",
    ),
    "Test": (
        "p; !q; p == 1; q == TRUE; x > 0; z <= 0.5; k == 1; k != 2; 1 < k; arm == 'a'; arm != 'b'; 'f' == sex;"
        "k %in% c(0, 2); arm %in% c('a', 'c'); !sex %in% 'm'; !is.na(z); is.na(arm); start >= '2020-02-01';"
        "end - start > 3; log10(dose) >= 3; log(dose, 10) < 3; log(z) > -1; x/k > 0; x^k > 0.5;"
        "end < as.Date('2020-02-10'); k %in% -1:1; k %in% c(2L:1, 7); !k %in% (1:1); k > 0L",
        "{Test} & {Test}; {Test} | {Test}; ({Test} | {Test}); !({Test}); {Number} > 0.55; !is.na({Number});"
        "({Test}) == ({Test}); ({Test}) %in% TRUE",
    ),
    "Variable": (
        "x; z; arm; sex; relevel(arm, ref = 'b'); factor(k, levels = c(2, 0, 1)); as.factor(arm);"
        "factor(k, 2:0, c('u', 'v', 'u')); factor(k, levels = 0:2, labels = 'n'); cut(k, -1:2, labels = c(5, 5:4))",
        "I({Number}); I({Number}); I({Test}); I({Test}); factor({Test}); cut({Number}, c(-Inf, 1, Inf));"
        "cut({Number}, c(-Inf, 1, Inf), right = FALSE); poly(ifelse({Test}, x, z), 2, raw = TRUE); is.na(dose);"
        "ns(ifelse({Test}, z, x), knots = 0, Boundary.knots = c(-1, 1)); scale({Number}, center = 1, scale = 2);"
        "log(ifelse({Test}, dose, z + 2.2)); as.factor({Test}); as.integer({Test})",
    ),
    "Terms": ("", "{Variable}; {Variable} + {Variable}; {Variable} * {Variable}; w + w:{Variable}; w + {Variable} - w"),
    "gaussian": ("", "y ~ {Terms}; ifelse({Test}, y, t) ~ {Terms}; y ~ {Terms} + offset(ifelse({Test}, w, 1))"),
    "binomial": ("", "e ~ {Terms}; I(e == 1 & y > -1) ~ {Terms}; e %in% 1 | y > 1 ~ {Terms}; 1 - e ~ {Terms}"),
    "poisson": (
        "",
        "t ~ {Terms}; ifelse(e == 1, t, 0) ~ {Terms} + offset(ifelse({Test}, w, 0));t ~ offset(ifelse({Test}, w, 0))",
    ),
    "cox": (
        "",
        "Surv(t, e) ~ {Terms}; Surv(ifelse(e == 1, t, 9), e == 1 | y > 0) ~ {Terms};"
        "Surv(t, e %in% 1) ~ {Terms} + strata({Test}); Surv(t, 1L - e) ~ {Terms}",
    ),
}


def draw_task(seed):
    """Return a ``[task]`` table."""
    generator = random.Random(seed)

    def expand(symbol, depth):
        leaves, branches = GRAMMAR[symbol]
        is_leaf = leaves and (depth <= 0 or generator.random() < 0.3)
        template = generator.choice((leaves if is_leaf else branches).split(";")).strip()
        return re.sub(r"\{(\w+)\}", lambda match: expand(match[1], depth - 1), template)

    family = generator.choice(["gaussian", "gaussian", "binomial", "poisson", "cox"])
    formula = expand(family, 5)
    criteria = [expand("Test", 2) for _ in range(generator.choice([0, 1, 1, 2]))]
    columns = {name for text in (formula, *criteria) for name in parse(text, "").columns}
    return {
        **({"name": "cox"} if family == "cox" else {"name": "glm", "family": family}),
        "formula": formula,
        "filter": criteria,
        "categories": {name: levels for name, levels in LEVELS.items() if name in columns},
        "yes_no": [name for name in YES_NO if name in columns],
        "dates": {name: "2019-06-01" for name in DATES if name in columns},
    }


def draw_table(seed):
    """Return the rows of all sites. Values are missing at random, depending on another column, or at a whole site."""
    rng = np.random.RandomState(seed)
    start = np.datetime64("2020-01-01") + rng.randint(0, 60, ROWS)
    columns = {name: rng.normal(size=ROWS).round(2) for name in "xzwy"}
    columns |= {name: rng.choice(levels, ROWS) for name, levels in LEVELS.items()}
    columns |= {name: rng.choice(["TRUE", "FALSE"], ROWS) for name in YES_NO}
    columns |= {"start": start.astype(str), "end": (start + rng.randint(0, 8, ROWS)).astype(str)}
    columns |= {"k": rng.randint(0, 3, ROWS), "e": rng.randint(0, 2, ROWS), "t": rng.randint(1, 15, ROWS)}
    columns |= {"dose": rng.choice([0.001, 0.5, 8, 100, 1000, 1000, 1200], ROWS)}
    table = pd.DataFrame(columns, dtype=object).assign(site=np.arange(ROWS) % SITES)
    for name in columns:
        patterns = [np.zeros(ROWS, bool), rng.rand(ROWS) < 0.15, columns["k"] == 0, table.site == 1]
        table.loc[patterns[rng.choice(4, p=[0.3, 0.6, 0.08, 0.02])], name] = None
    return table
