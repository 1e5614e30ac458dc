"""E-mail and webhook senders and their settings, shared by the centre and the sites."""
