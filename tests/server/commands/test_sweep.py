"""What ``fl run sweep`` plans and refuses before it submits anything."""

import json

import pytest

from fl import cli
from fl.errors import ConfigError
from fl.privacy.section import PrivacySection
from server.commands.run.sweep import execution, plan

RUN = 'run = { rounds = 2 }\ntask = { name = "digits", network = "linear" }\n'
RATES = '[sweep]\n"training.learning_rate" = [0.1, 0.2]\n'


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def write(text):
        (tmp_path / "run.toml").write_text(RUN + text)
        return tmp_path / "run.toml"

    return write


def test_the_number_of_runs_and_their_privacy_cost_come_first(file, capsys):
    path = file("privacy = { epsilon = 1.0 }\nsecagg = {}\n[sweep]\nseeds = [1]\n")
    assert cli.run(["run", "sweep", str(path), "--seeds", "1-4", "--dry-run", "--json"]) == 0
    printed = capsys.readouterr()
    assert "4 runs with 8 rounds in all" in printed.err
    total_rho = PrivacySection(epsilon=json.loads(printed.out)["epsilon"]).terms(2).cost.rho
    assert total_rho == pytest.approx(4 * PrivacySection(epsilon=1.0).terms(2).cost.rho, rel=0.01)

    assert cli.run(["run", "sweep", str(path)]) == 2
    assert "add --yes" in capsys.readouterr().err
    assert not (path.parent / "run-sweep").exists()


def test_a_later_secure_variant_keeps_the_cohort_of_the_first(file, tmp_path):
    record = execution.Record(directory=tmp_path, id="sweep", cohort=("a", "b", "c"))
    (variant,) = plan.variants(file("secagg = {}\n"), {}, [7])
    execution._fix_cohort(None, record, [variant], {})
    config = plan.with_fixed_cohort(variant.config, record.cohort)
    assert (config.round.sites, config.round.quorum, config.secagg.max_dropout_fraction) == (("a", "b", "c"), 3, 0)
    others = plan.variants(file('secagg = {}\nround = { sites = ["a", "b", "d"] }\n'), {}, [8])
    with pytest.raises(ConfigError, match="sites has changed"):
        execution._fix_cohort(None, record, others, {})


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("", "nothing to sweep"),
        ('[sweep]\n"population.sites" = [3, 4]\n', "no effect at real sites"),
        ('[sweep]\n"training.epochs" = [1, 0]\n', "the variant epochs-0"),
        ("secagg = {}\nround = { cohort = 0.8 }\n" + RATES, "samples the sites"),
        ('secagg = {}\n[sweep]\n"round.sites" = [["a", "b", "c"], ["a", "b", "c", "d"]]\n', "need the same sites"),
    ],
)
def test_an_invalid_or_revealing_sweep_is_refused(file, text, words):
    with pytest.raises(ConfigError, match=words):
        plan.variants(file(text), {}, None)


def test_a_record_is_read_again_and_a_later_format_is_refused(tmp_path):
    record = execution.Record.read(tmp_path / "sweep")
    record.runs["seed-1"] = execution.Submitted(run="first", digest="ab")
    record.save()
    assert execution.Record.read(tmp_path / "sweep") == record
    (tmp_path / "sweep" / execution.FILE).write_text('{"format": 2}')
    with pytest.raises(ConfigError, match="from a later release"):
        execution.Record.read(tmp_path / "sweep")
