"""In-process runtime for Flower apps: a ``Grid`` that delivers a ServerApp's messages to simulated nodes."""
