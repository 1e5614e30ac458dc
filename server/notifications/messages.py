"""The public names of ``fl._notify.messages``."""

from __future__ import annotations

from fl._notify.messages import MAX_LINE_LENGTH as MAX_LINE_LENGTH
from fl._notify.messages import MAX_LISTED as MAX_LISTED
from fl._notify.messages import Message as Message
from fl._notify.messages import as_email as as_email
from fl._notify.messages import as_json as as_json
from fl._notify.messages import one_line as one_line
