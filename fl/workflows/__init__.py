"""Server side: the algorithms that a run executes, such as training rounds and federated analytics.

Start at ``engine``, which all kinds of run share, and then ``training``, ``analytics`` or ``analysis``. A step before,
between or after the rounds has a module here. The collection of one sum belongs in ``fl.aggregation``.
"""
