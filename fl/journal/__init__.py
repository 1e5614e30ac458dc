"""Server side: a run's write-ahead log, its checkpoints, and the state that a resumed run continues from.

Start at ``events``. ``event_log`` writes them, ``state`` replays them, and ``checkpoint`` commits a round's model. Any
other file in a run's directory has its module here too. ``upgrade`` translates stored formats on reading.
"""
