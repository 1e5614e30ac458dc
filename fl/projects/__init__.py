"""A user's own code: finds, collects, lists and imports the files of a custom task or strategy.

``collection`` gathers what a run file's ``[code]`` table (``section``) sends to the sites, ``uploads`` is the form in
which the centre receives it, and ``plugins`` imports a class by its path. Inspecting a loaded task belongs in
``fl.tasks.user_code``, and the checks before a submission in ``server.checks``.
"""
