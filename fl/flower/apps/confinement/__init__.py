"""Runs the ServerApp of an uploaded Flower app in a confined process."""
