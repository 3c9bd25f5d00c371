"""List the videos and labels of each supported dataset format.

Start with ``official`` for Kinetics, UCF101 and HMDB51, or ``custom`` for folders and CSV files. ``scan`` detects the
format of a user's data.
"""
