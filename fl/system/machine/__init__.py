"""What this computer and its container offer: limits, memory, mounts, the clock, and whether a fork is safe."""
