"""A ServerApp's process sends heartbeats before it has imported Flower."""

import http.server
import subprocess
import sys
import threading

from flwr.proto.runtime_pb2 import SendTaskHeartbeatRequest
from flwr.supercore.constant import TASK_TOKEN_HEADER
from flwr.supercore.protobuf.constants import PROTOBUF_MEDIA_TYPE
from flwr.supercore.protobuf.translation import PROTOBUF_REQUEST_TYPES

from fl.flower.wire import lease


def test_a_heartbeat_is_what_flower_sends():
    assert PROTOBUF_REQUEST_TYPES["POST", lease.HEARTBEAT] is SendTaskHeartbeatRequest
    assert SendTaskHeartbeatRequest().SerializeToString() == b""
    assert lease.TOKEN == TASK_TOKEN_HEADER
    assert set(lease.HEADERS.values()) == {PROTOBUF_MEDIA_TYPE}


def test_a_heartbeat_is_sent_immediately_for_the_task_on_the_command_line(tmp_path):
    heard, is_heard = [], threading.Event()

    class SuperLink(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            heard.append((self.path, self.headers[TASK_TOKEN_HEADER], int(self.headers["content-length"])))
            self.send_response(200)
            self.end_headers()
            is_heard.set()

        def log_message(self, *_):
            pass

    (tmp_path / "token").write_text("of-the-task\n")
    with http.server.HTTPServer(("127.0.0.1", 0), SuperLink) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        address = f"127.0.0.1:{server.server_port}"
        argv = [
            "--runtime-api-address",
            address,
            "--insecure",
            "--token-file",
            str(tmp_path / "token"),
            "--parent-pid=1",
        ]
        with lease.keep_alive(argv):
            assert is_heard.wait(30)
        server.shutdown()
    assert heard == [(lease.HEARTBEAT, "of-the-task", 0)]


def test_the_module_does_not_import_flower():
    code = "import sys, fl.flower.wire.lease; print([name for name in sys.modules if name.startswith('flwr')])"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout == "[]\n"


def test_command_line_errors_are_left_to_flower(capsys):
    with lease.keep_alive(["--token"]):
        pass
    assert capsys.readouterr().err == ""
