"""``make release``: checks a commit and builds its artifacts in ``dist/``. It publishes nothing and creates no tag."""
