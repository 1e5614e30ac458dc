"""Carries messages and replies between the ServerApps and the sites."""
