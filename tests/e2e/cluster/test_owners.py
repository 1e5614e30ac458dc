"""Three owners decide on the tutorial's study in a browser. Two sites run on this machine, one from the chart."""

import contextlib
import datetime
import json
import ssl
import subprocess
from urllib.parse import urlsplit

import httpx
import pandas as pd
import pytest

from edge.runner.executors.pods.spec import MANAGED_BY
from fl.report.analysis import AnalysisResult
from fl.system.network import ports
from helm.tools import program
from server.client import Client
from tests.support import browser
from tests.support.cluster import network_policies
from tests.support.cluster.kube import KUBECONFIG, OUTER, ROOT, Kube
from tests.support.cluster.owners import ChartSite, HostSite, fl
from tests.support.cluster.sites import Fleet

pytestmark = [pytest.mark.cluster, pytest.mark.extended, pytest.mark.timeout(1500)]

STUDY = ROOT / "examples/study/study.toml"
PURPOSE = "Outcomes of <b>bowel</b> surgery"
REASON = "the ethics vote has ended"
CONSOLE_PORT = 8600
CONNECT = "import socket; socket.setdefaulttimeout(10); print([socket.socket().connect_ex(it) == 0 for it in {}])"


@pytest.fixture(scope="module")
def tables(tmp_path_factory):
    """A directory with the tutorial's patients. The sites get a suffix, because the centre has other tests' sites."""
    directory = tmp_path_factory.mktemp("tables")
    patients = pd.read_csv(STUDY.with_name("patients.csv"), dtype=str)
    patients["hospital"] += "-clinic"
    patients.to_csv(directory / "patients.csv", index=False)
    for hospital, rows in patients.groupby("hospital"):
        rows.to_csv(directory / f"{hospital}.csv", index=False)
    return directory


@pytest.fixture(scope="module")
def sites(kube, centre, site_image, task_image, tables, tmp_path_factory):
    directory = tmp_path_factory.mktemp("owners")
    with (
        HostSite(tables / "berlin-clinic.csv", "Jürgen Weiß", directory) as berlin,
        HostSite(tables / "oslo-clinic.csv", "Kari Nordmann", directory) as oslo,
        ChartSite(tables / "lyon-clinic.csv", "Hélène Roux", directory) as lyon,
    ):
        lyon.install(Fleet(kube, directory, (site_image, task_image), centre, (lyon.id,)))
        berlin.start(centre)
        oslo.start(centre)
        centre.approve(lyon.id)
        lyon.fleet.wait_ready(lyon.id)
        for site in (berlin, oslo, lyon):
            site.issue_token()
        yield berlin, oslo, lyon


@pytest.fixture
def chromium():
    with browser.launched() as running:
        yield running


def enforced(*namespaces):
    # The controller's thread needs its own client, because a command in a pod switches a client to WebSockets.
    return network_policies.enforced(Kube(), namespaces=namespaces)


@contextlib.contextmanager
def submitted(centre, sites, log):
    names = json.dumps([site.id for site in sites])
    with centre.start_fl(log, "run", "start", STUDY, "--purpose", PURPOSE, "--set", f"round.sites={names}") as run:
        try:
            yield run
        finally:
            run.kill()
            print(log.read_text())


def sign_in(chromium, link, token):
    page = chromium.new_page(ignore_https_errors=True)  # Playwright cannot add a CA
    page.set_default_timeout(120_000)
    page.goto(link)
    assert "bowel" not in page.content()
    page.get_by_label("Access token").fill(token)
    page.get_by_role("button", name="Sign in").click()
    page.wait_for_url(link)
    return page


def read(page, site, name):
    """Return the page's text, and keep a screenshot in the site's directory."""
    page.wait_for_load_state()
    page.screenshot(path=site.directory / f"{name}.png", full_page=True)
    assert page.get_by_role("alert").all_inner_texts() == []
    return " ".join(page.inner_text("main").split())


def review_and_approve(chromium, site):
    page = sign_in(chromium, site.mailed_link(), site.token)
    review = read(page, site, "review")
    for words in (PURPOSE, "age >= 60", "Cox", "What leaves this site", "secure aggregation"):
        assert words.lower() in review.lower()
    if isinstance(site, ChartSite):
        assert page.get_by_role("checkbox").count() == 1
        page.get_by_label("only task pods can read this site's data").check()
    else:
        assert page.get_by_role("checkbox").count() == 0
        assert f" {(pd.read_csv(site.table).age >= 60).sum()} " in review
    last_day = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=90)
    page.get_by_label("Last valid day").fill(f"{last_day:%Y-%m-%d}")
    page.get_by_role("button", name="Approve").click()
    assert f"Approved by {site.owner}" in read(page, site, "approved")
    return page


def read_what_left_and_revoke(page, site):
    for name in ("Activity", "Datasets", "Policy", "Privacy budget", "What left"):
        page.get_by_role("navigation").get_by_role("link", name=name).click()
        assert name.lower() in read(page, site, name).lower()
    page.goto(site.mailed_link())
    page.locator("a[href^='/egress?study=']").click()
    page.get_by_text("Log intact").wait_for()
    report = read(page, site, "egress")
    for words in (PURPOSE, site.owner, "secure aggregation"):
        assert words.lower() in report.lower()
    page.goto(site.mailed_link())
    page.get_by_label("Reason").fill(REASON)
    page.get_by_role("button", name="Revoke").click()
    assert f"Revoked by {site.owner}" in read(page, site, "revoked")


def check_one_message_each(site):
    ((recipients, mail),) = site.mails
    ((_, body),) = site.webhook.heard
    (study,) = json.loads(site.fl("study", "list", "--json"))
    assert recipients == site.email["to"]
    assert site.mailed_link() == json.loads(body)["data"]["link"] == f"{site.url}/studies/{study['id']}"
    assert "surgery" not in f"{mail}{body}"


def check_equals_the_simulation(centre, tables, journal):
    options = ("--set", f"task.path={tables / 'patients.csv'}", "--set", "population.column=hospital")
    fl("sim", "run", STUDY, *options, "--out", journal)
    simulated = AnalysisResult.load(journal)
    with Client.at(centre.url, centre.token, ca=centre.ca) as client:
        run = max(client.runs(), key=lambda row: row.number)
        deployed = client.analysis_result(run.name)
    assert set(deployed.parts) == {"baseline", "complications", "survival", "mortality"}
    assert deployed.tables.keys() == simulated.tables.keys()
    for name, rows in simulated.tables.items():
        pd.testing.assert_frame_equal(pd.DataFrame(deployed.tables[name]), pd.DataFrame(rows), rtol=1e-9, obj=name)


def can_connect(kube, pod, *addresses):
    metadata = pod["metadata"]
    return json.loads(
        kube.run(metadata["namespace"], metadata["name"], "python", "-c", CONNECT.format(addresses)).lower()
    )


def check_a_task_pod_is_kept_out(kube, site):
    (task,) = kube.pods(f"fl-tasks-{site.id}", f"app.kubernetes.io/managed-by={MANAGED_BY}")
    service = kube.get("Service", "site-fl-site-console", site.namespace)
    urls = map(urlsplit, (site.url, site.webhook.url, f"//{site.email['server']}"))
    addresses = [(url.hostname, url.port) for url in urls]
    addresses.append((service["spec"]["clusterIP"], 443))
    addresses.append((site.fleet.pod(site.id)["status"]["podIP"], CONSOLE_PORT))
    assert can_connect(kube, task, *addresses) == [True] * 5
    with enforced(*site.fleet.namespaces):
        assert can_connect(kube, task, *addresses) == [False] * 5


def decisions(log):
    return [(entry["outcome"], entry["user"]) for entry in log if entry.get("user") and entry.get("study")]


def releases(log):
    """Return the entries of replies that were computed from data."""
    return [entry for entry in log if entry.get("protection", "none") != "none" and entry.get("bytes")]


def test_each_owner_is_told_and_approves_and_one_revokes(kube, centre, sites, chromium, tables, tmp_path):
    berlin, oslo, lyon = sites
    pages = {}
    with enforced(*lyon.fleet.namespaces), submitted(centre, sites, tmp_path / "first.log") as run:
        kube.wait(lambda: run.poll() is not None or all(site.has_messages() for site in sites), "the messages", 600)
        for site in sites:
            assert run.poll() is None
            assert releases(site.log()) == []
            pages[site.id] = review_and_approve(chromium, site)
        assert run.wait(600) == 0
    assert "sums with secure aggregation" in (tmp_path / "first.log").read_text()
    check_a_task_pod_is_kept_out(kube, lyon)
    check_equals_the_simulation(centre, tables, tmp_path / "simulated")

    read_what_left_and_revoke(pages[lyon.id], lyon)
    released = releases(lyon.log())
    assert released
    with submitted(centre, sites, tmp_path / "second.log") as run:
        assert run.wait(300) != 0
    refusal = " ".join((tmp_path / "second.log").read_text().split())
    assert lyon.id in refusal
    assert REASON in refusal

    log = lyon.log()
    assert releases(log) == released
    assert decisions(log) == [(verdict, f"{lyon.owner} (console)") for verdict in ("approved", "revoked")]
    for site in (berlin, oslo):
        assert decisions(site.log()) == [("approved", f"{site.owner} (console)")]
    for site in sites:
        site.fl("log", "verify")
        check_one_message_each(site)
    assert lyon.fleet.pod(lyon.id)["status"]["containerStatuses"][0]["restartCount"] == 0


def test_the_owners_address_reaches_the_console_and_the_centre_does_not(kube, centre, sites):
    lyon = sites[-1]
    lyon.upgrade(console={"clients": [{"ipBlock": {"cidr": f"{OUTER}/32"}}]})
    node = urlsplit(lyon.url)
    addresses = [(node.hostname, node.port), (lyon.fleet.pod(lyon.id)["status"]["podIP"], CONSOLE_PORT)]
    assert can_connect(kube, centre.pod(), *addresses) == [True, True]
    with enforced(lyon.namespace):
        assert can_connect(kube, centre.pod(), *addresses) == [False, False]
        trust = ssl.create_default_context(cafile=lyon.certificate.ca_file)
        assert httpx.get(f"{lyon.url}/sign-in", verify=trust, trust_env=False, timeout=60).status_code == 200


def test_without_clients_only_a_forwarded_port_reaches_the_console_of_a_new_pod(kube, centre, sites, chromium):
    lyon = sites[-1]
    mails = len(lyon.mails)
    service = {"type": "ClusterIP", "nodePort": 0}
    lyon.upgrade(console={"clients": [], "url": "", "tls": {"existingSecret": ""}, "service": service})
    pod = lyon.fleet.pod(lyon.id)
    kube.wait(lambda: all(can_connect(kube, pod, ("127.0.0.1", CONSOLE_PORT))), "the console")
    assert can_connect(kube, centre.pod(), (pod["status"]["podIP"], CONSOLE_PORT)) == [False]

    port = ports.free_port()
    kubectl = [program("kubectl"), "--kubeconfig", KUBECONFIG, "-n", lyon.namespace]
    argv = [*kubectl, "port-forward", "deployment/site-fl-site", f"{port}:{CONSOLE_PORT}"]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True) as tunnel:
        try:
            assert "Forwarding from" in tunnel.stdout.readline()
            page = sign_in(chromium, f"http://127.0.0.1:{port}/", lyon.token)
            assert "Studies" in read(page, lyon, "studies")
        finally:
            tunnel.kill()
    lyon.fl("notify", "test")
    assert len(lyon.mails) == mails + 1, "a new pod must not repeat a message"
