"""The names that a masked sum asks for by default."""

import ast

import pytest

from fl.metrics import candidates


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("result = {'dice': x}; result['hd95'] = y; z = table['age']", {"dice", "hd95"}),
        ("report(train_loss=x); f(other=y); dict(gap=z)", {"train_loss", "gap"}),
        ("self.log('val/acc', x); print('done')", {"val/acc", "acc"}),
        ("m.compile(metrics=['mse', keras.metrics.AUC(), RootMeanSquaredError(name='e')])", {"mse", "auc", "e"}),
        ("result = {f'dice_{organ}': x}", set()),
    ],
)
def test_names_that_are_written_in_the_code_are_found(source, expected):
    found = set(candidates.in_source([ast.parse(source)]))
    assert found - {"root_mean_squared_error"} == expected


def test_a_large_table_does_not_displace_the_metrics():
    table = {f"a{number}": number for number in range(500)}
    source = f"CODES = {table}\ndef validate(): return {{'zeta': 1}}\nreport(train_loss=1)"
    found = candidates.in_source([ast.parse(source)])
    assert (found[:2], len(found)) == (("train_loss", "zeta"), candidates.MAX_NAMES)
