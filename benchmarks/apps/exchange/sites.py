"""The ClientApp, in its own module so that the ServerApp's imports do not count towards a task's memory."""

from fl.flower.client_app import app as app
