"""Turn time-stamped annotations and the study sheet into labeled recordings. Start with ``reading``."""
