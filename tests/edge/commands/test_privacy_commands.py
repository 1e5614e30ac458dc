"""``fl site privacy``, and the privacy statement that ``fl site policy check`` shows."""

import shutil

import pytest

from edge.owner import egress
from edge.owner.egress import ledger_guard
from edge.request import SiteRequest
from fl import cli
from fl.data.access import DataAccess
from fl.errors import RefusedError
from fl.protocol.operations import Train
from fl.protocol.study import Study
from tests.support.owner import Owner
from tests.support.policy_site import V2, PolicySite, privacy

pytestmark = pytest.mark.guarantee

BUDGET = "[privacy]\nepsilon = 7.0\n"
REQUEST = SiteRequest(study=Study(), run_id=1, message_type="train", app_digest="", is_run_file=True, is_builtin=True)


class Site(Owner):
    """A site whose replies pass through the pipeline and the egress log."""

    def allow(self, policy):
        self.home.policy.write_text(policy)
        self._site = PolicySite(self.directory, policy, state=self.home.secagg)

    def train(self, run=None, population="", dataset="", *, is_builtin=True):
        """Answer one round, with ε = 4 if the run has a name."""
        ledger_guard.check(self.home)
        access = DataAccess(dataset=dataset, budget=population)
        reply = self._site.ask(Train(), private=run and privacy(run, 4.0), access=access)
        request = REQUEST if is_builtin else SiteRequest(study=Study(), run_id=2, message_type="train", app_digest="")
        egress.record(self.home, request, dataset=dataset, release=reply.release, bytes_sent=1)
        return reply

    def roll_back(self, work):
        shutil.copytree(self.home.secagg, self.directory / "backup")
        work()
        shutil.rmtree(self.home.secagg)
        shutil.move(self.directory / "backup", self.home.secagg)

    def screens(self):
        return self.run("privacy"), self.run("policy", "check")


@pytest.fixture
def site(tmp_path, capsys):
    found = Site(tmp_path, capsys)
    found.allow(V2 + BUDGET)
    return found


def test_a_site_that_only_works_with_noise_states_its_bound(site):
    site.train("study")
    for screen in site.screens():
        assert "ε at most 7 over all runs per record at δ = 1e-05, 4.00 spent" in screen
    assert site.json("privacy")["why_unbounded"] == ""


@pytest.mark.parametrize(
    ("policy", "exempt"),
    [
        (V2 + BUDGET + "allow_unprotected = true\n", "work without noise"),
        (V2 + BUDGET + 'required = true\n[apps]\nallow = "any"', "any custom code"),
    ],
)
def test_a_budget_that_work_can_bypass_is_not_shown_as_a_bound(site, policy, exempt):
    site.allow(policy)
    for screen in site.screens():
        assert f"{exempt} is accepted, and has no bound" in screen
        assert "at most 7" not in screen


def test_no_screen_shows_a_bound_after_work_without_noise_even_if_the_policy_is_then_tightened(site):
    site.allow(V2 + "data.selections = 'any'\n" + BUDGET + "allow_unprotected = true\n")
    site.train()
    site.allow(V2 + BUDGET)
    site.train("study")
    for screen in site.screens():
        assert "no privacy bound holds: results left without noise" in screen
        assert ("at most 7" in screen, "of 7" in screen) == (False, False)
    assert "plain-run train no noise" in site.run("privacy")
    assert site.json("privacy")["found_of_100"] == 100


def test_the_noise_of_custom_code_is_not_taken_on_trust(site):
    site.train("study", is_builtin=False)
    for screen in site.screens():
        assert "whose noise is not verified" in screen


def test_each_population_has_its_own_budget_and_can_start_a_new_one(site):
    site.run("dataset", "add", "ecg", site.table("ecg"), "--population", "heart")
    site.run("dataset", "add", "biopsies", site.table("biopsies"))
    site.train("study", "heart", "ecg")
    report = site.json("privacy")
    assert (report["epsilon"], report["populations"]["heart"]["epsilon"]) == (0, pytest.approx(4, abs=0.01))
    assert "population heart run answers ε last study 1 4.00" in site.run("privacy")
    assert "heart" in site.run("privacy", "new", "next", "--reason", "x", "--population", "hert", status=2)
    site.run("privacy", "new", "next", "--reason", "new patients", "--population", "heart")
    assert site.json("privacy")["populations"]["heart"]["epsilon"] == 0


def test_home_is_accepted_before_and_after_new(site):
    site.run("privacy", "new", "first", "--reason", "x")
    assert cli.run(["site", "privacy", "--home", str(site.home.path), "new", "second", "--reason", "x"]) == 0
    assert "already has a data set 'second'" in site.run("privacy", "new", "second", "--reason", "x", status=2)


def test_a_runs_name_cannot_drive_the_terminal(site):
    site.train("a\x1b[2Jb")
    assert "\x1b" not in site.run("privacy")


def test_recovery_restores_the_logged_total_and_resumes_work(site):
    site.train("first")
    site.roll_back(lambda: site.train("second"))
    with pytest.raises(RefusedError):
        site.train("third")
    for screen in site.screens():
        assert ("no privacy bound holds" in screen, "at most 7" in screen) == (True, False)
    assert "5.96 spent" in site.run("privacy", "recover", "--reason", "restored a backup", "--spent", "1")
    assert site.train("third").failure.code == "budget_spent"
    assert "no rollback" in site.run("privacy", "recover", "--reason", "again", status=2)


def test_a_rollback_does_not_erase_work_without_noise(site):
    site.allow(V2 + "data.selections = 'any'\n" + BUDGET + "allow_unprotected = true\n")
    site.roll_back(site.train)
    site.allow(V2 + BUDGET)
    assert "no privacy bound holds" in site.run("privacy", "recover", "--reason", "restored a backup")
    assert site.train("study").failure is None


@pytest.mark.parametrize("flags", [[], ["--only-private"]])
def test_the_owner_states_the_total_if_only_the_centre_knows_of_the_loss(site, flags):
    ledger_guard.compare_with_centre(site.home, '{"charges": "3"}')
    assert "--spent EPSILON" in site.run("privacy", "recover", "--reason", "new disk", status=2)
    for bad in ("many", "-1", "nan", "lungs=1"):
        site.run("privacy", "recover", "--reason", "new disk", f"--spent={bad}", status=2)
    output = site.run("privacy", "recover", "--reason", "new disk", "--spent", "4", *flags)
    assert ("4.00 spent" if flags else "no privacy bound holds") in output
    assert site.train("study").release.epsilon_total == pytest.approx(5.96, abs=0.01)


def test_a_new_budget_resolves_only_its_own_rollback(site):
    site.train("first")
    site.roll_back(lambda: site.train("second", "heart", "ecg"))
    site.run("privacy", "new", "next", "--reason", "new patients")
    assert ledger_guard.rollback(site.home)
    site.run("privacy", "new", "next", "--reason", "new patients", "--population", "heart")
    assert site.train("third").failure is None
