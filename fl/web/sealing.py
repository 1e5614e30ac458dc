"""Encrypts a text under a secret that only a browser holds, so that a copy of the store does not reveal the text."""

from __future__ import annotations

import base64
import hmac

from cryptography.fernet import Fernet


def name_of(secret: str) -> str:
    """Return the name under which the text is stored. It does not reveal the key."""
    return _derive(secret, b"name").hex()


def seal(secret: str, text: str) -> str:
    """Encrypt a text. The secret must be random, because it is not stretched."""
    return _cipher(secret).encrypt(text.encode()).decode()


def unseal(secret: str, sealed: str) -> str:
    """Decrypt the result of ``seal``."""
    return _cipher(secret).decrypt(sealed).decode()


def _cipher(secret: str) -> Fernet:
    return Fernet(base64.urlsafe_b64encode(_derive(secret, b"key")))


def _derive(secret: str, purpose: bytes) -> bytes:
    return hmac.digest(secret.encode(), purpose, "sha256")
