"""Delivers a batch of notifications as one e-mail over SMTP."""

from __future__ import annotations

import contextlib
import smtplib
import socket
import ssl
import threading
from collections.abc import Sequence

from fl.errors import UnreachableError
from fl.notify.errors import DeliveryRejectedError, describe_error
from fl.notify.messages import Message, Receipt, as_email, one_line
from fl.notify.settings import EmailConfig
from fl.notify.webhook import client_tls_context

TIMEOUT_S = 20.0
"""Deadline for each complete reply of the mail server."""


def send(config: EmailConfig, messages: Sequence[Message], origin: str, *, timeout_s: float = TIMEOUT_S) -> Receipt:
    """Send the notifications as one e-mail.

    Returns:
        A description of the response, including any rejected recipients.

    Raises:
        ConfigError: If the password file cannot be used.
        DeliveryRejectedError: If the mail server rejects the e-mail.
        UnreachableError: If the connection fails or times out, or the server's certificate is not trusted.
    """
    password, context = config.password(), client_tls_context(config.ca_file)
    host = config.place[0]
    try:
        with contextlib.closing(_connected(config, context, timeout_s)) as server:
            if config.user:
                server.login(config.user, password)
            refused = server.send_message(as_email(messages, origin, config))
            with contextlib.suppress(smtplib.SMTPException, OSError):  # the e-mail is already accepted
                server.quit()
    except smtplib.SMTPAuthenticationError as err:  # the server's text may echo the credentials
        raise DeliveryRejectedError(
            f"{host} refuses the user {config.user} or the password ({err.smtp_code})"
        ) from None
    except smtplib.SMTPRecipientsRefused as err:
        raise DeliveryRejectedError(f"{host} refuses {_refusals(err.recipients)}") from err
    except smtplib.SMTPResponseException as err:
        raise DeliveryRejectedError(f"{host} answered {err.smtp_code} {_words(err.smtp_error)}") from err
    except (smtplib.SMTPException, OSError, ValueError) as err:
        raise UnreachableError(f"{host}: {describe_error(err)}") from err
    if refused:
        return Receipt(f"{host} accepted the e-mail, but refuses {_refusals(refused)}", is_partial=True)
    return Receipt(f"{host} accepted the e-mail")


def _connected(config: EmailConfig, context: ssl.SSLContext, timeout_s: float) -> smtplib.SMTP:
    host, port = config.place
    if config.encryption == "tls":
        return _SmtpOverTls(host, port, timeout=timeout_s, context=context)
    server = _Smtp(host, port, timeout=timeout_s)
    if config.encryption == "starttls":
        try:
            server.starttls(context=context)
        except BaseException:
            server.close()
            raise
    return server


class _Smtp(smtplib.SMTP):
    """SMTP with a deadline per reply. The timeout of ``smtplib`` applies per read, so a slow reply could evade it."""

    def getreply(self) -> tuple[int, bytes]:
        assert self.sock is not None
        is_late = threading.Event()
        timer = threading.Timer(self.timeout, _hang_up, [self.sock, is_late])
        timer.start()
        try:
            return super().getreply()
        finally:
            timer.cancel()
            if is_late.is_set():  # a truncated reply may look complete
                self.close()
                raise TimeoutError(f"no answer within {self.timeout:g} s")


class _SmtpOverTls(_Smtp, smtplib.SMTP_SSL):
    """The same with implicit TLS."""


def _hang_up(connection: socket.socket, is_late: threading.Event) -> None:
    is_late.set()
    with contextlib.suppress(OSError):
        socket.socket.shutdown(connection, socket.SHUT_RDWR)


def _refusals(refused: dict[str, tuple[int, bytes]]) -> str:
    return ", ".join(f"{address} ({code} {_words(reply)})" for address, (code, reply) in refused.items())


def _words(reply: bytes | str) -> str:
    return one_line(reply.decode(errors="replace") if isinstance(reply, bytes) else reply)[:200]
