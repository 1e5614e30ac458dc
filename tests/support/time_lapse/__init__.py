"""A federation whose wall clocks the test moves; ``docs/reference/tested.md`` describes the method."""
