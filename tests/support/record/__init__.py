"""The record of test results: JUnit XML for each attempt at a part, with the git tree that it tested.

``.ci/run`` begins and ends an attempt (``__main__``), and pytest adds each test file when it finishes (``plugin``).
An attempt writes only into its own directory (``attempts``). What has passed, failed or is intermittent is not stored,
but follows from all attempts in their order (``history``).
"""
