"""Start, supervise and restart the centre's processes as one group, and let commands discover them."""
