"""A custom task's project: the files and requirements that a run file's ``[code]`` table sends to the sites."""
