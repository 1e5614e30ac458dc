"""Sends notifications for the centre and the sites: ``email``, ``webhook``, and ``chat`` for Slack and Teams."""
