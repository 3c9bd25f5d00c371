"""Run the command line as ``python -m flowdistill``."""

from pipeline_lib.__main__ import script

if __name__ == "__main__":
    script()
