"""The pyinfra facts: each is a shell command and a parser. Commands succeed even if what they inspect is missing."""
