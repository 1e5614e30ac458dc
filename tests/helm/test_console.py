"""The values of the owner's console and notifications in the site's chart."""

import shutil

import pytest
import yaml

from edge.fleet.config import Fleet
from edge.fleet.desired_state import chart_values
from edge.shell import owner_command
from edge.site_file import SiteFile
from fl.config import load
from fl.notify import site_settings
from tests.helm.test_platforms import config_file, egress, notes, render
from tests.support import charts
from tests.support.charts import HELM, NEWEST, manifests, of_kind, only, refusal
from tests.support.fleet import made

ENABLED = "console.enabled=true"
EXPOSED = (
    f"{ENABLED},console.url=https://console.example,console.tls.existingSecret=tls,"
    "console.clients[0].ipBlock.cidr=10.0.0.0/8"
)
EMAIL = "notify.email.to={dpo@a.example},notify.email.sender=fl@a.example,notify.email.server=smtp.a.example:587"
EVERYTHING = f"{EXPOSED},{EMAIL},notify.webhook.format=slack"
TASK_PORT = "networkPolicy.taskEgress[0].ports[0]"


def site_pod(documents):
    return only(documents, "Deployment", "fl-site")["spec"]["template"]["spec"]


def test_the_default_settings_start_neither_the_console_nor_notifications():
    assert not {"console", "notify"} & set(config_file(manifests("fl-site"), "site.toml"))


def test_one_value_starts_the_console_on_loopback_and_opens_nothing():
    documents = render("fl-site", ENABLED)
    console = load(SiteFile, config_file(documents, "site.toml")).console
    assert console.enabled
    assert console.address == "127.0.0.1:8600"
    for kind in ("Service", "NetworkPolicy"):
        assert of_kind(documents, kind) == of_kind(manifests("fl-site"), kind)


def test_only_the_sites_pod_gets_new_network_rules():
    serving = "serving.enabled=true,serving.tls.existingSecret=tls"
    before = of_kind(render("fl-site", serving), "NetworkPolicy")
    after = of_kind(render("fl-site", f"{serving},{EVERYTHING}"), "NetworkPolicy")
    (changed,) = [policy["spec"] for policy in after if policy not in before]
    assert changed["podSelector"]["matchLabels"]["app.kubernetes.io/component"] == "site"
    (rule,) = [rule for rule in changed["ingress"] if "8600" in str(rule)]
    assert rule == {"from": [{"ipBlock": {"cidr": "10.0.0.0/8"}}], "ports": [{"port": 8600, "protocol": "TCP"}]}


def test_each_destination_is_open_on_its_own_port_unless_the_proxy_reaches_it():
    direct = egress(render("fl-site", "notify.webhook.useProxy=false", "console"), "fl-site")
    assert direct[465] == ["198.51.100.25/32"]
    assert direct[9000] == ["198.51.100.80/32"]
    proxied = manifests("fl-site", "console")
    assert set(egress(proxied, "fl-site")) == set(direct) - {9000}
    assert config_file(proxied, "site.toml")["notify"]["proxy"] == "http://proxy.clinic.example:3128"


def test_the_service_keeps_client_addresses_and_works_without_the_centre():
    service = only(manifests("fl-site", "console"), "Service", "-console")["spec"]
    assert service["externalTrafficPolicy"] == "Local"
    assert service["loadBalancerSourceRanges"] == ["10.0.0.0/8", "192.0.2.0/24"]
    assert service["publishNotReadyAddresses"]


def test_only_the_keys_that_the_settings_name_are_taken_from_the_secret():
    documents = render("fl-site", EVERYTHING)
    webhook = site_settings.parse(config_file(documents, "site.toml")["notify"]).webhook
    assert str(webhook.url_file) == "/run/fedfleet/webhook-url"
    (secret,) = [volume["secret"] for volume in site_pod(documents)["volumes"] if volume["name"] == "notify"]
    assert secret["items"] == [{"key": "webhook-url", "path": "webhook-url"}]
    assert "notify" not in str(site_pod(render("fl-site", EMAIL)))


@pytest.mark.parametrize(
    ("values", "request_mib", "limit_mib"),
    [
        (ENABLED, 384 + 96, 1024 + 256),
        (EMAIL, 384 + 64, 1024 + 64),
        (f"{ENABLED},resources.requests.memory=500M,resources.limits.memory=1.5Gi", 477 + 96, 1536 + 256),
        (f"{EVERYTHING},runner.mode=warm", 1024 + 96 + 64, 4096 + 256 + 64),
    ],
    ids=["console", "notifier", "units", "warm"],
)
def test_the_sites_container_gets_more_memory(values, request_mib, limit_mib):
    resources = site_pod(render("fl-site", values))["containers"][0]["resources"]
    assert resources["requests"]["memory"] == f"{request_mib}Mi"
    assert resources["limits"]["memory"] == f"{limit_mib}Mi"


def test_an_upgrade_that_reuses_older_values_can_enable_both(tmp_path):
    copy = shutil.copytree(HELM / "fl-site", tmp_path / "fl-site")
    defaults = yaml.safe_load((copy / "values.yaml").read_text())
    del defaults["console"], defaults["notify"]
    (copy / "values.yaml").write_text(yaml.safe_dump(defaults))
    for values in (ENABLED, EVERYTHING):
        options = ("minimal", NEWEST, "--set", values)
        assert charts.text(str(copy), *options) == charts.text("fl-site", *options)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("values", "words"),
    [
        ("console.tls.existingSecret=", "console.clients needs TLS"),
        ("console.url=", "console.url is"),
        ("console.url=http://console.example", "console.url is"),
        ("console.url=https://clinic.example/console", "without a path"),
        ("console.clients=null", "console.clients is empty"),
        ("console.clients[0].ipBlock.cidr=0.0.0.0/0", "console.clients[0]"),
        ("console.clients[1].namespaceSelector.matchLabels=null", "console.clients[1]"),
        ("console.service.nodePort=30860", "console.service.type"),
        ("networkPolicy.enabled=false", "task pods could reach the console"),
        ("networkPolicy.taskEgress[0].to[0].ipBlock.cidr=10.0.0.0/8", "taskEgress[0]"),
        (f"{TASK_PORT}.port=8600", "taskEgress[0]"),
        (f"{TASK_PORT}.port=console", "taskEgress[0]"),
        (f"{TASK_PORT}.protocol=TCP", "taskEgress[0]"),
        (f"{TASK_PORT}.port=8000,{TASK_PORT}.endPort=9000", "taskEgress[0]"),
        ("tasks.port=8599", "tasks.port is 8599"),
        ("tasks.port=8600", "tasks.port is 8600"),
        ("resources.limits.memory=1GB", "memory 1GB"),
        ("notify.email.sender=", "notify.email.sender is empty"),
        ("notify.email.to={dpo}", "not an e-mail address"),
        ("notify.email.server=smtp.a.example", "use host:port"),
        ("notify.email.server=smtp.a.example:70000", "use a port"),
        ("notify.email.user=fl,notify.email.encryption=none", "without encryption"),
        ("notify.webhook.url=https://hooks.example/hunter2", "is a secret"),
        ("notify.webhook.format=json,notify.webhook.url=https://fl:hunter2@a.example", "without a user"),
        ("notify.webhook.useProxy=true", "needs gateway.proxy"),
    ],
)
def test_invalid_values_are_refused_in_one_line(values, words):
    message = refusal("fl-site", "--set", f"{EVERYTHING},{values}")
    assert words in message.splitlines()[0]
    assert "hunter2" not in message


def test_the_notes_and_the_sites_hints_give_the_same_kubectl_command(monkeypatch):
    command = "fl site console user add NAME"
    assert owner_command(command) == command
    monkeypatch.setenv("FEDFLEET_NAMESPACE", "default")
    monkeypatch.setenv("FEDFLEET_POD_NAME", "fl-fl-site-5d8f7c9b64-x2x7q")
    lines = [line.strip() for line in notes("fl-site", f"{ENABLED},{EMAIL},notify.email.user=fl").splitlines()]
    assert owner_command(command) in lines
    assert "kubectl -n default port-forward deployment/fl-fl-site 8600" in lines
    assert "kubectl -n default create secret generic fl-site-notify --from-file=smtp-password" in lines


def test_a_fleet_file_passes_every_key_on_and_takes_none_for_a_secret():
    case = yaml.safe_load((HELM / "fl-site/ci/console.yaml").read_text())
    values = {key: case[key] for key in ("console", "notify")}
    fleet = Fleet.from_dict(made.fleet_values({"clinic": {"values": values}}))
    assert values.items() <= chart_values(fleet, fleet.sites[0], ()).items()
