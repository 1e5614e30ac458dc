"""Converts release assignments to and from the messages of ``link.proto``."""

from __future__ import annotations

from fl.config import names
from fl.errors import ConfigError, RefusedError
from fl.link import link_pb2 as link
from fl.serving.release import Assignment, SignedRelease


def encode(assignment: Assignment) -> link.Assignment:
    """Return the message for an assignment."""
    message = link.Assignment(project=assignment.project, alias=assignment.alias, withdrawn=assignment.withdrawn)
    if (signed := assignment.release) is not None:
        message.document, message.key, message.signature = signed.document, signed.key, signed.signature
    return message


def decode(message: link.Assignment) -> Assignment:
    """Return the assignment in a message. Its release is not verified yet.

    Raises:
        RefusedError: If the project or alias is not a valid name. The alias becomes part of a path at the site.
    """
    try:
        project, alias = names.PROJECT.check(message.project), names.MODEL.check(message.alias)
    except ConfigError as err:
        raise RefusedError(err.message) from err
    signed = SignedRelease(document=message.document, key=message.key, signature=message.signature)
    return Assignment(
        release=signed if message.document else None, project=project, alias=alias, withdrawn=tuple(message.withdrawn)
    )
