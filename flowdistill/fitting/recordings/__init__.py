"""Train an event detector on long recordings. Start with ``timelines``."""
