"""Download pretrained checkpoints and convert them to this package's networks.

Start with ``sources`` for the list of checkpoints and ``importer`` for the conversion. ``hub`` handles the Hugging Face
Hub.
"""
