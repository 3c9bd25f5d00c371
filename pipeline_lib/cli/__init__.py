"""The ``flowdistill`` command. Commands import what they need when they run, so that ``--help`` is fast."""

EXCLUDE_FROM_FINGERPRINT = True
