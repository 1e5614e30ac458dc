import dataclasses
import json

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from fl.errors import RefusedError
from fl.policy.signatures import SIGNING_CONTEXT
from fl.serving import signing
from fl.serving.release import Limits, Release, SignedRelease

KEY = Ed25519PrivateKey.from_private_bytes(bytes(range(32)))
PUBLIC = KEY.public_key().public_bytes_raw().hex()
RELEASE = Release(alias="production", number=3, digest="ab" * 32, size_bytes=10, limits=Limits(max_p95_ms=5.0))
SIGNED = signing.sign(RELEASE, KEY)


def signed_text(document, context=b"fedfleet model release v1\0"):
    return SignedRelease(document=document, key=PUBLIC, signature=KEY.sign(context + document.encode()).hex())


def test_a_release_is_signed_in_the_documented_format():
    document = (
        f'{{"alias":"production","digest":"{"ab" * 32}","format":1,'
        '"limits":{"max_error_rate":0.01,"max_p95_ms":5.0,"window":200},'
        '"number":3,"project":"default","shadow_s":0.0,"size_bytes":10}'
    )
    assert signed_text(document) == SIGNED
    assert signing.verify(SIGNED, ["0" * 64, PUBLIC]) == RELEASE


def test_an_untrusted_signer_is_named():
    with pytest.raises(RefusedError, match=f"signer {PUBLIC} is not in serving.keys"):
        signing.verify(SIGNED, ["0" * 64])


@pytest.mark.parametrize(
    "forged",
    [
        dataclasses.replace(SIGNED, document=SIGNED.document + " "),
        dataclasses.replace(SIGNED, signature=SIGNED.signature[:-2]),
        dataclasses.replace(SIGNED, signature="not hexadecimal"),
        dataclasses.replace(SIGNED, document="\ud800"),
        signed_text(SIGNED.document, SIGNING_CONTEXT),
    ],
    ids=["document", "short", "text", "surrogate", "a policy's context"],
)
def test_a_wrong_signature_is_refused(forged):
    with pytest.raises(RefusedError, match="signature does not match"):
        signing.verify(forged, [PUBLIC])


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"format": 3}, "has the format 3"),
        ({"has_new_schema": True}, "needs format = 2"),
        ({"alias": "../keys"}, "not valid as a model alias"),
        ({"project": ""}, "not valid as a project"),
        ({"number": 0}, "number is 0"),
        ({"number": True}, "number is True"),
        ({"number": 10**400}, "is invalid"),
        ({"digest": "AB" * 32}, "must be a SHA-256"),
        ({"size_bytes": 2**31 + 1}, "size_bytes is"),
        ({"shadow_s": float("nan")}, "finite"),
        ({"limits": {"window": 0}}, "limits.window is 0"),
        ({"limits": {"max_memory": 1}}, "unknown key limits.max_memory"),
    ],
)
def test_a_signed_document_is_still_validated(change, reason):
    with pytest.raises(RefusedError, match=reason):
        signing.parse(signed_text(json.dumps(json.loads(SIGNED.document) | change)))


@pytest.mark.parametrize("document", ["", "[]", "[" * 4000, " " * 5000, '{"number": "3"}'], ids=len)
def test_text_that_is_no_release_is_refused_and_claims_no_number(document):
    with pytest.raises(RefusedError):
        signing.parse(signed_text(document))
    assert signing.claimed_number(signed_text(document)) == 0
