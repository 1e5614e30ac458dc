"""The centre of a federation: the gateway that sites connect to, the scheduler, the API and the dashboard."""

from fl.system.deprecation import _add_lookup

_add_lookup(globals())
