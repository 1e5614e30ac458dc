"""The pyinfra facts, which only read a host: each is a shell command and a parser.

Commands succeed even if what they inspect is missing. There is one module per subject; ``claims`` is a short example.
"""
