"""The files and notifications that a site's processes exchange. Start at ``inbox``, with the requests and replies."""
