"""The ``flowdistill`` command. Commands import what they need when they run, so that ``--help`` is fast."""

SHAPES_NO_ARTIFACT = True
