"""Receives the site's messages from the gateway, and sends its replies."""
