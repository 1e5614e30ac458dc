"""What is installed with fedfleet, and what is missing: extras, examples, charts and the user's cache."""
