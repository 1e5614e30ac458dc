"""Print a centre's notifications: ``python receive.py SECRET_FILE [PORT]``. Needs ``pip install standardwebhooks``."""

import http.server
import sys
from pathlib import Path

from standardwebhooks import Webhook, WebhookVerificationError

MAX_BODY_BYTES = 20_000
SEEN_IDS = set()


class Receiver(http.server.BaseHTTPRequestHandler):
    webhook: Webhook

    def do_POST(self):
        body = self.rfile.read(min(int(self.headers.get("content-length") or 0), MAX_BODY_BYTES))
        try:
            message = self.webhook.verify(body, dict(self.headers))
        except WebhookVerificationError:
            self.send_error(401, "not signed with our secret")
            return
        # If our response is lost, the centre sends the notification again with the same ID.
        if self.headers["webhook-id"] not in SEEN_IDS:
            SEEN_IDS.add(self.headers["webhook-id"])
            print(message["timestamp"][:16], message["type"], message["data"]["summary"], sep="  ", flush=True)
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_):
        pass


def main(secret_file, port=8088):
    Receiver.webhook = Webhook(Path(secret_file).read_text().strip())
    with http.server.ThreadingHTTPServer(("127.0.0.1", int(port)), Receiver) as server:
        print(f"listening at http://127.0.0.1:{server.server_port}", flush=True)
        server.serve_forever()


if __name__ == "__main__":
    main(*sys.argv[1:])
