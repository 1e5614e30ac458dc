"""Runs the ServerApp of an uploaded Flower app in a confined process.

``confined`` is the trusted parent and ``confined_child`` the app's process, whose Grid calls ``confined_calls``
executes.
"""
