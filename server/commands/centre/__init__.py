"""The ``fl server`` commands that set up, run, back up and restore a centre, and sign its roster."""
