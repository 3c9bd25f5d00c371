"""Define the ``flowdistill`` command.

Start with ``app``, which lists the subcommands. Commands import their dependencies only when they run, so that
``--help`` is fast.
"""

EXCLUDE_FROM_FINGERPRINT = True
