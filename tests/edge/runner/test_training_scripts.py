"""A real runner, and real task pod agents, run a script and keep its work directory."""

import contextlib
import hashlib
import json
import os
import shutil

import numpy as np
import pytest

from edge.home import Home
from edge.link.clearance import erase_withdrawn
from edge.owner.approvals import store
from edge.spool import studies
from edge.status import work_directories
from fl import cli
from fl.config import to_dict
from fl.flower import records, signing
from fl.flower.wire import bundles
from fl.privacy.section import PrivacySection
from fl.protocol.approval import PENDING
from fl.protocol.operations import CountClasses, Initialise, Train
from fl.protocol.study import Study
from fl.tasks.data import fingerprints
from tests.edge.runner.test_long_tasks import NEEDS_NOISE, task_policy  # noqa: F401  # a fixture
from tests.fl.tasks.script.test_trainer import ZEROS
from tests.support import approvals, egress
from tests.support.local_pods import LocalPods
from tests.support.policies import UNCONFINED, merged
from tests.support.probe_apps import HEAD, PROJECT
from tests.support.runner import sites
from tests.support.script_projects import SCRIPT, bundled, line_of, script, table_of, write_sites
from tests.support.waiting import wait_until
from tests.support.wheels import build_wheel

WITH_WORK = "--data {data} --work {work}"
PREPROCESSES = script(
    before="made = np.load(args.work / 'cached.npy'); at = (args.work / 'cached.npy').stat().st_mtime"
)
PREPROCESSES = PREPROCESSES.replace("report(loss=", "report(made_at=int(at), size=len(made), loss=")


def ask(site, project, operation=None, *, run_id=1, run=None, task=None, privacy=None):
    """Return the reply to a request, or the reason why there is none."""
    table, bundle = project
    studies.store(Home(site.home), run_id, Study(run=run or f"run-{run_id}"))
    request = (operation or Train()).request(round=1, attempt=1, seed=1, cohort=3, privacy=privacy)
    job = records.RunFileJob(request=request, task=task or table, training={})
    message = site.ask(bundle, records.encode_job(job, records.pack(ZEROS), keep_loaded=True), run_id=run_id)
    if message.has_error():
        return message.error.reason
    reply = records.decode_reply("", request, message.content)
    return reply.failure.reason if reply.failure else reply


def stateless(source=SCRIPT):
    """These requests refer to no site state."""
    return source.replace("keep=[state], ", "")


ANY_CODE = 'version = 3\nsecagg.unmasked = "allow"\napps.allow = "any"\napprovals.enabled = false\n'


@pytest.fixture(scope="module")
def running_site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("scripts")
    program = {"tool.py": "def main():\n    print('the console script ran')\n"}
    program["tool-1.0.dist-info/entry_points.txt"] = "[console_scripts]\ntool-prepare = tool:main\n"
    build_wheel(folder / "wheels", "tool", files=program)
    with sites(folder) as make:
        site = make(work_mib=1, wheelhouse=str(folder / "wheels"))
        site.data = write_sites(folder) / "north"
        yield site


@pytest.fixture
def site(running_site, fl):
    """The site, with a dataset and without earlier decisions."""
    running_site.policy.write_text(ANY_CODE)
    shutil.rmtree(running_site.home / "approvals", ignore_errors=True)
    shutil.rmtree(running_site.home / "work", ignore_errors=True)
    np.save(running_site.data / "table.npy", table_of("north"))
    Home(running_site.home).datasets.write_text(f'datasets.default.path = "{running_site.data}"\n')
    return running_site


@pytest.fixture
def fl(running_site, capsys):
    def run(*arguments):
        capsys.readouterr()
        assert cli.run(["site", *arguments, "--home", str(running_site.home)]) == 0
        return capsys.readouterr().out

    return run


@pytest.mark.guarantee
def test_a_permission_covers_only_the_bundles_own_command(site, tmp_path):
    marker = tmp_path / "ran"
    source = f"open({str(marker)!r}, 'w')\n{stateless()}"
    table, bundle = project = bundled(tmp_path, source)
    as_module = signing.task_bundle({"train.py": source.encode()})
    no_code = signing.task_bundle({})
    allowed = [hashlib.sha256(content).hexdigest() for content in (bundle, as_module, no_code)]
    site.policy.write_text(merged(ANY_CODE, f"apps.allow = {json.dumps(allowed)}\n{UNCONFINED}"))
    mismatch = "not the one in its bundle"
    assert mismatch in ask(site, project, task=table | {"arguments": ["--noise", "9"]}, run_id=11)
    assert mismatch in ask(site, project, task={"name": "train:Task"}, run_id=11)
    assert mismatch in ask(site, (table, as_module), run_id=12)
    assert mismatch in ask(site, (table | {"name": "train.py"}, no_code), run_id=13)
    assert "not in apps.allow" in ask(site, bundled(tmp_path, source, arguments="--data {data} --noise 9"), run_id=14)
    assert not marker.exists()
    assert ask(site, project, run_id=11).num_examples == 40


@pytest.mark.guarantee
def test_minimums_apply_to_the_stated_count_and_the_log_marks_it_unverified(site, task_policy, tmp_path):  # noqa: F811
    project = bundled(tmp_path, stateless())
    assert ask(site, project, CountClasses(only_weight=True), run_id=2).num_examples == 64
    assert ask(site, project, run_id=2).num_examples == 40
    entry = egress.entries(Home(site.home), "reply")[-1]
    assert (entry["rows"], entry["verified"]) == (40, False)
    task_policy.write_text("version = 2\ndata.min_rows = 41\n")
    assert "data.min_rows" in ask(site, project, run_id=2)


@pytest.mark.guarantee
def test_a_policy_that_requires_noise_accepts_a_script_only_with_site_level_privacy(site, task_policy, tmp_path):  # noqa: F811
    def privacy(protects):
        section = PrivacySection(epsilon=1.0, protects=protects, mode="local", clip=0.1)
        return {"run": f"{protects}-run", "terms": to_dict(section.terms(3))}

    task_policy.write_text("version = 2\n" + NEEDS_NOISE)
    project = bundled(tmp_path)
    assert "privacy" in ask(site, project, Initialise(), run_id=21)
    assert "does not support [privacy]" in ask(site, project, run_id=22, privacy=privacy("record"))
    reply = ask(site, project, run_id=23, privacy=privacy("site"))
    assert reply.num_examples == 1
    assert "loss" not in reply.metrics
    assert reply.fingerprint != fingerprints.UNCHECKED
    failing = bundled(tmp_path, script(inside="raise KeyError('Kari')"))
    assert ask(site, failing, run_id=24, privacy=privacy("site") | {"run": "failing"}).arrays.keys() == ZEROS.keys()


def test_output_stays_in_the_log_and_a_requirements_console_script_is_on_the_path(site, tmp_path):
    source = stateless(script(before="assert not os.system('tool-prepare')", inside="print('Kari, 72'); 1 / 0"))
    reason = ask(site, bundled(tmp_path, source, code={"requirements": ["tool"]}), run_id=3)
    assert reason.startswith("ZeroDivisionError")
    assert reason.endswith(f"(at train.py:{line_of('1 / 0', source)})")
    site.wait_said("Kari, 72")
    site.wait_said("the console script ran")


@pytest.mark.guarantee
def test_the_review_shows_the_command_and_a_revocation_ends_the_script_and_erases_its_files(site, fl, tmp_path):
    home = Home(site.home)
    site.policy.write_text(approvals.POLICY + "[apps]\nallow = []\n")
    inside = "os.fork() or (os.setsid(), (args.work / str(os.getpid())).touch()); __import__('time').sleep(600)"
    table, bundle = project = bundled(tmp_path, stateless(script(inside=inside)), arguments=WITH_WORK)
    assert PENDING in ask(site, project, run_id=4)
    (study,) = store.entries(home)
    shown = " ".join(fl("study", "show", study.id).split())
    for words in ("python train.py --data '{data}' --work '{work}'", "cannot verify it", "up to 1 MiB of files"):
        assert words in shown
    fl("study", "approve", study.id, "--until", "2999-01-01", "--accept-risk")

    job = records.RunFileJob(request=Train().request(round=1, attempt=1, seed=1, cohort=3), task=table, training={})
    site.deliver(bundle, records.encode_job(job, records.pack(ZEROS)), run_id=4)
    wait_until(lambda: list(site.home.glob("work/*/content/files/[0-9]*")))
    (pid,) = (path.name for path in site.home.glob("work/*/content/files/[0-9]*"))
    fl("study", "revoke", study.id, "--reason", "consent")
    assert site.node.take().has_error()
    assert not work_directories.entries(home)
    wait_until(lambda: not os.path.exists(f"/proc/{pid}/exe"))


def test_a_work_directory_belongs_to_one_run_and_is_emptied_when_the_data_changes(site, fl, tmp_path):
    project = bundled(tmp_path, stateless(PREPROCESSES), arguments=WITH_WORK)
    for run_id, run in ((51, "first"), (52, "first"), (53, "second")):  # the first run is resumed
        before = site.log.read_text().count("preprocessing")
        assert ask(site, project, run_id=run_id, run=run).metrics["size"] == 45
        assert site.log.read_text().count("preprocessing") - before == (run_id != 52)
    listed = [row["run"] for row in json.loads(fl("state", "list", "--json")) if row["kind"] == "work directory"]
    assert sorted(listed) == ["first", "second"]
    np.save(site.data / "table.npy", table_of("west"))
    assert ask(site, project, run_id=53, run="second").metrics["size"] == 20
    fl("state", "delete", "first")
    assert len(list(site.home.glob("work/**/cached.npy"))) == 1


@pytest.mark.guarantee
@pytest.mark.parametrize("withdrawal", ["dataset", "noise", "pause"])
def test_the_link_erases_a_work_directory_after_a_withdrawal(site, fl, tmp_path, withdrawal):
    home = Home(site.home)
    project = bundled(tmp_path, stateless(), arguments=WITH_WORK)
    assert ask(site, project, Initialise(), run_id=6).arrays
    erase_withdrawn(home, home.site())
    assert work_directories.entries(home)
    if withdrawal == "dataset":
        home.datasets.write_text("[datasets]\n")
    elif withdrawal == "noise":
        site.policy.write_text(ANY_CODE + NEEDS_NOISE)
        assert "work directory carries information" in ask(site, project, run_id=6)
    else:
        fl("pause")
    erase_withdrawn(home, home.site())
    assert bool(work_directories.entries(home)) == (withdrawal == "pause")
    if withdrawal == "pause":
        fl("resume")


@pytest.mark.parametrize("wait_s", [0, 600])
def test_a_work_directory_beyond_the_owners_limit_ends_the_task(site, tmp_path, wait_s):
    inside = f"(args.work / 'large').write_bytes(bytes(2 << 20)); __import__('time').sleep({wait_s})"
    reason = ask(site, bundled(tmp_path, stateless(script(inside=inside)), arguments=WITH_WORK), run_id=70 + wait_s)
    assert "exceeds the 1 MiB that the site allows" in reason
    assert not work_directories.entries(Home(site.home))


def test_a_flower_app_gets_a_work_directory_on_request(site):
    client = """
import pathlib
@app.train()
def train(message, context):
    directory = pathlib.Path(context.node_config["fedfleet-work-dir"])
    (directory / str(len(list(directory.iterdir())))).touch()
    return reply(message, files=len(list(directory.iterdir())))
"""
    texts = {"pyproject.toml": PROJECT + "[tool.fedfleet]\nwork_directory = true\n", "probe_app.py": HEAD + client}
    bundle = bundles.pack({name: text.encode() for name, text in {**texts, "probe_server.py": ""}.items()})
    studies.store(Home(site.home), 8, Study(run="app"))
    assert [site.ask(bundle, run_id=8).content["answer"]["files"] for _ in range(2)] == [1, 2]


@pytest.mark.extended
def test_a_site_has_no_work_directory_until_its_owner_enables_one(make_site, tmp_path):
    assert "has not enabled any (work_mib)" in ask(make_site(), bundled(tmp_path, arguments=WITH_WORK))


@pytest.mark.extended
def test_a_work_directory_outlasts_task_pods(tmp_path, monkeypatch):
    data = write_sites(tmp_path) / "north"
    project = bundled(tmp_path / "project", stateless(PREPROCESSES), arguments=WITH_WORK)
    with contextlib.closing(LocalPods(tmp_path / "pods")) as pods, sites(tmp_path) as make_site:
        monkeypatch.setenv("KUBECONFIG", str(pods.kubeconfig))
        site = make_site(pods=pods.config_for(tmp_path / "site-0"), data_dir=str(data), work_mib=1)
        (site.home / "secagg").mkdir(exist_ok=True)
        first = ask(site, project).metrics
        (archive,) = site.home.glob("work/*/content.*.tar")
        for name in list(pods.pods):
            pods.delete(name)
        assert ask(site, project).metrics == first
        assert len(pods.created) == 2
        np.save(data / "table.npy", table_of("west"))
        assert ask(site, project).metrics["size"] == 20
        assert [path != archive for path in site.home.glob("work/*/content.*.tar")] == [True]
        np.save(data / "table.npy", np.zeros((40_000, 4)))
        assert "exceeds the 1 MiB" in ask(site, project)
