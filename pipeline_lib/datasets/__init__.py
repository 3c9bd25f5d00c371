"""List the videos and labels of each supported dataset format, and match them to files.

Start with ``official`` for Kinetics, UCF101 and HMDB51, or ``custom`` for folders and CSV files. ``schema`` defines the
records that every format returns.
"""
