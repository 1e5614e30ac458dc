"""An HTTP/1.1 connection for uvicorn that ignores offers to upgrade, as RFC 9110, section 7.8, allows.

Java's client and ``curl --http2`` send ``Upgrade: h2c``. httptools ends such a request after its headers and drops the
body, so the request is parsed again without that header.
"""

from __future__ import annotations

import httptools
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

OVER_LIMIT = "is_over_limit"
"""The key in a scope's ``state`` that marks a connection over the limit."""


class NoUpgradeProtocol(HttpToolsProtocol):
    """Answers every request over HTTP/1.1."""

    def data_received(self, data: bytes) -> None:
        """Parse data, which may hold several requests."""
        self._unset_keepalive_if_required()
        parts = [memoryview(data)]
        while parts:
            part = parts.pop()
            try:
                self.parser.feed_data(part)
            except httptools.HttpParserError:
                self.send_400_response("Invalid HTTP request received.")
                return
            except httptools.HttpParserUpgrade as upgrade:
                if not self._offers_upgrade():
                    return
                parts += [part[upgrade.args[0] :], memoryview(self._head_without_upgrade())]
                self.parser = httptools.HttpRequestParser(self)  # the old one has ended after "Connection: close"
                self.parser.set_dangerous_leniencies(lenient_data_after_close=True)  # as uvicorn does

    def on_headers_complete(self) -> None:
        """Start a request, unless it will be parsed again."""
        if self._offers_upgrade():
            return
        super().on_headers_complete()
        if not self.parser.should_keep_alive():  # uvicorn misses "close" in a list, as in "Connection: Upgrade, close"
            self.cycle.keep_alive = False

    def on_message_complete(self) -> None:
        """End a request's body, unless it will be parsed again."""
        if not self._offers_upgrade():
            super().on_message_complete()

    def _offers_upgrade(self) -> bool:
        return self.parser.should_upgrade() and any(name == b"upgrade" for name, _ in self.headers)

    def _head_without_upgrade(self) -> bytes:
        first = b"%s %s HTTP/%s" % (self.parser.get_method(), self.url, self.parser.get_http_version().encode())
        return b"\r\n".join([first, *(b": ".join(pair) for pair in self.headers if pair[0] != b"upgrade"), b"", b""])
