"""What a site knows about itself: usage, crashes, hardware and whether it can train."""
