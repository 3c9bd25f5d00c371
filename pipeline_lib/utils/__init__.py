"""Small helpers that the rest of the library builds on. This package imports no other part of it.

Start with ``errors``, which defines the errors that users see without a traceback. ``platforms`` holds everything that
differs between Linux, macOS and Windows, and ``cpu``, ``gpu`` and ``device`` choose the hardware.
"""
