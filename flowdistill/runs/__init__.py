"""Describe a run, which is the output folder of ``flowdistill fit``.

``layout`` defines its paths, ``options`` the settings that it stores, and ``spec`` the records that the steps of a fit
exchange.
"""
