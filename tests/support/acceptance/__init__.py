"""``make test-host``: follows the fleet tutorial on one disposable host, and writes a report without secrets."""
