"""Provide the frozen encoders for the windows of a recording. ``config.WindowOptions`` lists them."""
