"""Implement the parts of the public API that combine ``fitting`` with the study tool. Start with ``fit``."""
