"""Extract and cache the frozen features of a run. Start with ``extract``, which calls ``embed`` for each video."""
