"""The run scheduler: a fair-share queue, the run state machine, and the controller that starts and resumes runs."""
