"""The centre's Ingress and HTTPRoute pass the requests of Flower's CLI."""

from server.api.security import MIB, UPLOAD_BODY_BYTES
from tests.support.charts import manifests, only


def test_the_ingress_passes_every_path_and_the_largest_upload():
    ingress = only(manifests("fl-server", "api"), "Ingress")
    (path,) = ingress["spec"]["rules"][0]["http"]["paths"]
    assert (path["path"], path["pathType"]) == ("/", "Prefix")
    limit = ingress["metadata"]["annotations"]["nginx.ingress.kubernetes.io/proxy-body-size"]
    assert int(limit.removesuffix("m")) * MIB >= max(UPLOAD_BODY_BYTES.values())


def test_log_streams_have_their_own_timeout_only_if_it_is_set():
    everything, logs = only(manifests("fl-server", "api"), "HTTPRoute")["spec"]["rules"]
    assert logs["matches"] == [{"path": {"type": "Exact", "value": "/v1/control/stream-logs"}}]
    assert (logs["timeouts"], logs["backendRefs"]) == ({"request": "0s"}, everything["backendRefs"])
    (rule,) = only(manifests("fl-server", "control"), "HTTPRoute")["spec"]["rules"]
    assert "timeouts" not in rule
