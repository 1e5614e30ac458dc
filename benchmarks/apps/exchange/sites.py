"""What the sites run; apart from the ServerApp, whose imports no task of a run file has in its memory."""

from fl.flower.client_app import app as app
