"""Each case runs in a sandbox of its own."""
