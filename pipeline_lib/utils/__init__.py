"""Provide small helpers for the rest of the library. This package imports no other part of the library.

Start with ``errors``, which defines the errors that users see without a traceback. ``platforms`` holds everything that
differs between Linux, macOS and Windows, and ``cpu``, ``gpu`` and ``device`` choose the hardware.
"""
