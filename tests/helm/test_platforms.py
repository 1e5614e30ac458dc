"""The charts behind proxies and ingresses, on several nodes, and with Cilium, OpenShift and Argo CD.

None of these platforms runs here, so the tests check the manifests against the platforms' documented rules.
"""

import functools
import re
import shutil
import subprocess
import tomllib

import pytest
import yaml

from edge.runner.executors.pods import spec
from edge.runner.executors.pods.config import PodConfig
from fl.config import load
from fl.errors import ConfigError
from fl.link.identity import GATEWAY_NAME
from fl.link.tcp_buffers import SYSCTLS
from server.settings.control_plane import ControlPlaneConfig
from server.settings.server import ServerConfig
from tests.support import chart_rules, charts
from tests.support.charts import CASES, HELM, NEWEST, containers, manifests, of_kind, only, pods, refusal

HOSTNAME = "kubernetes.io/hostname"
ROUTES = (
    "ingress.enabled=true,ingress.host=fl.example.org,"
    "gatewayApi.enabled=true,gatewayApi.host=fl.example.org,gatewayApi.parentRefs[0].name=edge"
)
SCANS = "data[0].name=scans,data[0].hostPath=/srv/scans"
ADDED_VALUES = {
    "fl-server": ("podSecurity", "logFormat", "ingress.acceptFixedName", "gatewayApi.acceptFixedName",
                  "notify.urlFilePorts", "networkPolicy.proxyCidrs", "tcpBufferMiB", "pipelines",
                  "control.ingress.caSecret", "monitoring.serviceMonitor.serverName"),
    "fl-site": ("podSecurity", "logFormat", "nodeName", "enrolment.revision", "datasets", "policy.initial",
                "serving", "policy.serving", "tcpBufferMiB", "console", "notify",
                "storage.abandon"),
}  # fmt: skip


def render(chart, values, case="minimal"):
    return manifests(chart, case, NEWEST, "--set", values)


def config_file(documents, name):
    (text,) = [one["data"][name] for one in of_kind(documents, "ConfigMap") if name in one["data"]]
    return tomllib.loads(text)


def task_pod(documents):
    """The spec of the pod that the runner creates from the rendered pods.toml."""
    config = load(PodConfig, config_file(documents, "pods.toml"))
    parameters = spec.PodParameters(name="x", site="clinic", digest="d" * 64, address="h:1", home="/home", life_s=1)
    return spec.pod(config, parameters, spec.Owner("ServiceAccount", config.owner, "uid"))["spec"]


def all_pods(chart, documents):
    return [pod for _, pod in pods(documents)] + ([task_pod(documents)] if chart == "fl-site" else [])


def egress(documents, ending):
    """The CIDRs to which each port is open; ``None`` means any peer."""
    rules = only(documents, "NetworkPolicy", ending)["spec"]["egress"]
    return {
        port["port"]: [peer.get("ipBlock", {}).get("cidr") for peer in rule["to"]] if "to" in rule else None
        for rule in rules
        for port in rule["ports"]
    }


def route_hosts(documents):
    ingress = [rule["host"] for rule in only(documents, "Ingress", "-gateway")["spec"]["rules"]]
    assert ingress == only(documents, "TLSRoute")["spec"]["hostnames"]
    return ingress


def notes(chart, values):
    argv = [str(charts.tools.program()), "install", "fl", str(HELM / chart), "--dry-run=client"]
    argv += ["--values", str(HELM / chart / "ci" / "minimal.yaml"), "--set", values]
    return subprocess.run(argv, capture_output=True, text=True, check=True).stdout.partition("\nNOTES:")[2]


# Routing by SNI.


def test_routes_accept_the_public_and_the_fixed_name_and_the_certificate_has_both():
    documents = render("fl-server", ROUTES)
    assert route_hosts(documents) == ["fl.example.org", GATEWAY_NAME]
    assert "fl.example.org" in load(ServerConfig, config_file(documents, "server.toml")).hosts


def test_a_second_centre_behind_the_same_controller_claims_only_its_own_name():
    second = f"{ROUTES},ingress.acceptFixedName=false,gatewayApi.acceptFixedName=false"
    assert route_hosts(render("fl-server", second)) == ["fl.example.org"]
    assert only(render("fl-server", f"{second},ingress.host=*.example.org"), "Ingress")
    message = refusal("fl-server", "--set", f"{second},ingress.host=other.example.org")
    assert "ingress.host is other.example.org, which is not in addresses" in message


def test_a_route_whose_host_is_not_an_address_is_reported():
    assert "ingress.host is not in addresses" in notes("fl-server", f"{ROUTES},ingress.host=other.example.org")
    assert "not in addresses" not in notes("fl-server", ROUTES)


def test_an_openshift_passthrough_ingress_has_no_path():
    documents = render("fl-server", rf"{ROUTES},ingress.annotations.route\.openshift\.io/termination=passthrough")
    paths = [path for rule in only(documents, "Ingress")["spec"]["rules"] for path in rule["http"]["paths"]]
    assert [(path.get("path"), path["pathType"]) for path in paths] == [(None, "ImplementationSpecific")] * 2


# NetworkPolicies.


def test_a_site_reaches_its_api_server_and_dns_without_an_ip_block_unless_narrowed():
    assert egress(manifests("fl-site"), "fl-site") == dict.fromkeys((53, 8443, 443, 6443, 16443))
    assert egress(render("fl-site", "networkPolicy.gatewayCidrs={0.0.0.0/0}"), "fl-site")[8443] == ["0.0.0.0/0"]


def test_the_centre_reaches_a_database_inside_the_cluster():
    documents = manifests("fl-server", "api")
    assert egress(documents, "fl-fl-server")[5432] is egress(documents, "-api")[5432] is None


@pytest.mark.parametrize(
    ("variable", "port"),
    [("HTTPS_PROXY=http://proxy:3128/", 3128), ("http_proxy=proxy.example:8080", 8080),
     ("https_proxy=http://user:1@[2001:db8::1]", 80)],
)  # fmt: skip
def test_the_centre_and_its_api_pods_reach_their_proxy(variable, port):
    documents = render("fl-server", f"env.{variable},env.NO_PROXY=a:1,networkPolicy.proxyCidrs={{10.0.0.3/32}}", "api")
    for ending in ("fl-fl-server", "-api"):
        assert egress(documents, ending)[port] == ["10.0.0.3/32"]
        assert 1 not in egress(documents, ending)


@pytest.mark.parametrize(("proxy", "port"), [("http://proxy:3128/", 3128), ("http://proxy", 443)])
def test_a_site_with_a_proxy_reaches_only_the_port_that_it_dials(proxy, port):
    documents = render("fl-site", f"gateway.proxy={proxy},networkPolicy.apiServer.ports={{6443}}")
    assert set(egress(documents, "fl-site")) == {53, port, 6443}


# Enrolment.


def test_the_enrol_container_has_private_proxy_credentials_before_it_enrols(tmp_path):
    documents = manifests("fl-site", "every-option")
    enrol = next(container for name, container in containers(documents) if name.endswith("/enrol"))
    assert {"settings", "join", "proxy"} <= {mount["name"] for mount in enrol["volumeMounts"]}
    for name, content in (("proxy/credentials", "user:p#ss"), ("site/policy.pub", "key")):
        file = tmp_path / "etc/fedfleet" / name
        file.parent.mkdir(parents=True)
        file.write_text(content)
        file.chmod(0o440)
    script = re.sub(r"(/etc|/var/lib)/fedfleet", rf"{tmp_path}\g<0>", enrol["command"][-1].partition("exec fl")[0])
    for _ in range(2):  # the second start finds the first one's files on a persistent volume
        subprocess.run([*enrol["command"][:-1], script], check=True)
    credentials = tmp_path / config_file(documents, "site.toml")["proxy_credentials_file"].lstrip("/")
    assert (credentials.read_text(), credentials.stat().st_mode & 0o077) == ("user:p#ss", 0)


def test_a_new_enrolment_revision_restarts_the_pod():
    first, second = (only(render("fl-site", f"enrolment.revision={n}"), "Deployment") for n in (1, 2))
    assert first["spec"]["template"] != second["spec"]["template"]


# Several nodes, and GPUs.


def test_node_name_pins_every_pod_and_host_directory():
    documents = manifests("fl-site", "every-option")
    found = all_pods("fl-site", documents)
    assert [(pod["nodeSelector"][HOSTNAME], pod.get("nodeName")) for pod in found] == [("gpu-1", None)] * 6
    term = {"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": ["gpu-1"]}]}
    for volume in of_kind(documents, "PersistentVolume"):
        expected = {"required": {"nodeSelectorTerms": [term]}} if "hostPath" in volume["spec"] else None
        assert volume["spec"].get("nodeAffinity") == expected
    warm = only(render("fl-site", "nodeName=gpu-1", "warm"), "Deployment")
    assert warm["spec"]["template"]["spec"]["nodeSelector"] == {HOSTNAME: "gpu-1"}


def test_another_node_is_another_volume_and_an_unpinned_one_keeps_its_released_name():
    names = [only(render("fl-site", f"{SCANS},nodeName={node}"), "PersistentVolume") for node in ("", "a", "b")]
    names = [volume["metadata"]["name"] for volume in names]
    assert len(set(names)) == 3
    assert names[0] == "fl-tasks-fl-fl-site-scans-e1f0c4bb"


def test_a_selector_for_another_node_is_refused():
    message = refusal("fl-site", "--set", r"nodeName=a,tasks.nodeSelector.kubernetes\.io/hostname=b")
    assert "nodeName is a, but a nodeSelector has kubernetes.io/hostname: b" in message


def test_gpus_that_tasks_would_not_use_are_reported():
    text = notes("fl-site", "gpu.count=4")
    assert "tasks.image is fl-site-torch, which cannot use a GPU" in text
    assert "built-in tasks use only one" in text
    assert "GPU" not in notes("fl-site", "gpu.count=1,tasks.image.repository=example.org/fl-site-cuda12")


# User ids.


@pytest.mark.parametrize(("chart", "case"), [("fl-server", "control"), ("fl-server", "api"), ("fl-site", "minimal")])
def test_on_openshift_no_pod_has_a_fixed_id_and_dns_is_reachable(chart, case):
    documents = manifests(chart, case, NEWEST, "--values", str(HELM / chart / "presets" / "values-openshift.yaml"))
    for pod in all_pods(chart, documents):
        assert not set(chart_rules.IDS) & set(pod["securityContext"])
        assert pod["securityContext"]["runAsNonRoot"] is True
    assert 5353 in egress(documents, chart)


@pytest.mark.parametrize("chart", charts.make.CHARTS)
@pytest.mark.parametrize(("case", "ids"), [("minimal", [10001] * 3), ("every-option", [1000650000, 0, 1000650000])])
def test_every_pod_has_the_configured_ids(chart, case, ids):
    for pod in all_pods(chart, manifests(chart, case)):
        assert [pod["securityContext"][key] for key in chart_rules.IDS] == ids


@pytest.mark.parametrize("key", ["user", "fs_group"])
def test_root_is_refused_for_task_pods(key):
    with pytest.raises(ConfigError, match=key):
        load(PodConfig, {"image": "task:1", key: 0})


# Logs and webhooks.


@pytest.mark.parametrize("chart", charts.make.CHARTS)
@pytest.mark.parametrize(
    ("values", "expected"),
    [("logFormat=", []), ("logFormat=json", ["json"]), ("logFormat=json,env.FEDFLEET_LOG_FORMAT=text", ["text"])],
)
def test_the_log_format_reaches_the_main_container(chart, values, expected):
    (container,) = only(render(chart, values), "Deployment")["spec"]["template"]["spec"]["containers"]
    assert [one["value"] for one in container["env"] if one["name"] == "FEDFLEET_LOG_FORMAT"] == expected


def test_the_log_format_reaches_task_pods():
    (container,) = task_pod(manifests("fl-site", "every-option"))["containers"]
    assert {"name": "FEDFLEET_LOG_FORMAT", "value": "json"} in container["env"]


def test_webhook_urls_come_from_a_secret_and_their_ports_are_open():
    documents = manifests("fl-server", "chat")
    targets = ControlPlaneConfig.of(load(ServerConfig, config_file(documents, "server.toml"))).notify
    volumes = only(documents, "Deployment")["spec"]["template"]["spec"]["volumes"]
    sources = next(volume for volume in volumes if volume["name"] == "given-secrets")["projected"]["sources"]
    files = {f"/run/fedfleet/{item['path']}": item["key"] for source in sources for item in source["secret"]["items"]}
    assert [(one.webhook.format, files[str(one.webhook.url_file)]) for one in targets] == [
        ("slack", "slack"),
        ("teams", "teams"),
    ]
    assert set(egress(documents, "fl-fl-server")) == {53, 443, 8065}
    message = refusal("fl-server", "--set", "settings.notify[0].webhook.url_file=/run/fedfleet/notify-chat")
    assert "/run/fedfleet/notify-chat, which is not mounted" in message


# helm --wait, --reuse-values and Argo CD.


@pytest.mark.parametrize("name", charts.golden.presets())
def test_every_preset_satisfies_every_chart_rule(name):
    chart, preset, version = charts.golden.presets()[name]
    documents = manifests(chart, "minimal", version, "--values", str(preset))
    assert {rule.__name__: found for rule in chart_rules.RULES if (found := list(rule(documents)))} == {}


def without_checks(template):
    """Remove the helpers that may read the cluster, after asserting that they can only fail and render nothing."""
    for check in re.findall(r'\{\{- define "(?:fl|site)\.check.*?\{\{- end \}\}', template, re.DOTALL):
        for line in check.splitlines()[1:-1]:
            assert re.fullmatch(r"\{\{- (\$\w+ :=|if|else|with|range|fail|end)[^{}]* -\}\}", line), line
        template = template.replace(check, "")
    return template


@pytest.mark.parametrize("chart", charts.make.CHARTS)
def test_templates_use_nothing_that_differs_between_two_renderings(chart):
    """Argo CD compares the cluster with ``helm template``, which has no cluster access and no release history."""
    unstable = r"\b(lookup|rand[A-Z]\w+|uuidv4|now|shuffle|gen[A-Z]\w+|Release\.(Revision|IsInstall|IsUpgrade))\b"
    for path in (HELM / chart / "templates").iterdir():
        code = re.sub(r'/\*.*?\*/|"(?:[^"\\\n]|\\.)*"', "", without_checks(path.read_text()), flags=re.DOTALL)
        assert [one for one in re.findall(r"\{\{.*?\}\}", code, re.DOTALL) if re.search(unstable, one)] == [], path


@pytest.mark.parametrize(("chart", "case"), CASES)
def test_rendering_again_gives_the_same_manifests(chart, case):
    assert charts.text(chart, case, NEWEST, "--is-upgrade") == charts.text(chart, case, NEWEST)


@pytest.mark.parametrize(
    ("chart", "case", "values"),
    [("fl-server", "control", f"{ROUTES},env.HTTPS_PROXY=http://proxy:3128"), ("fl-site", "minimal", SCANS)],
)
def test_an_upgrade_that_reuses_older_values_renders_the_defaults(tmp_path, chart, case, values):
    """``helm upgrade --reuse-values`` replaces the chart's values.yaml by that of the installed release."""
    copy = shutil.copytree(HELM / chart, tmp_path / chart)
    defaults = yaml.safe_load((copy / "values.yaml").read_text())
    for path in ADDED_VALUES[chart]:
        *tables, key = path.split(".")
        del functools.reduce(dict.get, tables, defaults)[key]
    (copy / "values.yaml").write_text(yaml.safe_dump(defaults))
    # An absolute path replaces the directory of the charts.
    assert charts.text(str(copy), case, NEWEST, "--set", values) == charts.text(chart, case, NEWEST, "--set", values)


@pytest.mark.parametrize("route", [None, "superlink"])
def test_an_upgrade_that_reuses_the_value_of_a_route_ignores_it(tmp_path, route):
    copy = shutil.copytree(HELM / "fl-site", tmp_path / "fl-site")
    defaults = yaml.safe_load((copy / "values.yaml").read_text())
    defaults["site"]["route"] = route
    (copy / "values.yaml").write_text(yaml.safe_dump(defaults))
    assert charts.text(str(copy), "minimal", NEWEST) == charts.text("fl-site", "minimal", NEWEST)


@pytest.mark.parametrize("chart", ["fl-server", "fl-site"])
@pytest.mark.parametrize(
    ("version", "mib", "expected"), [("1.32.0", 64, [SYSCTLS]), ("1.31.9", 64, []), (NEWEST, 0, [])]
)
def test_tcp_buffers_are_raised_only_on_request_and_where_their_sysctls_are_safe(chart, version, mib, expected):
    documents = manifests(chart, "minimal", version, "--set", f"tcpBufferMiB={mib}")
    found = [pod["securityContext"].get("sysctls") for _, pod in pods(documents)]
    assert [{one["name"]: one["value"] for one in sysctls} for sysctls in found if sysctls] == expected


def test_the_notes_warn_only_of_a_memory_request_or_gpus_that_the_values_leave_unfit():
    assert "resources.requests.memory is 256Mi" in notes("fl-site", "resources.requests.memory=256Mi")
    text = notes("fl-site", "gpu.count=4,gpu.dataParallel=true")
    assert "resources.requests.memory" not in text
    assert "only one" not in text
