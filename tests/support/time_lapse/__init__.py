"""A federation whose wall clocks the test moves; ``docs/design/test-methods.md`` describes the method."""
