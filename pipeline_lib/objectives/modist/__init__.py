"""Implement MoDist, self-supervised motion distillation (Xiao, Tighe and Modolo, 2021).

Start with ``loss`` for the contrastive objectives. ``views`` samples the visual and motion clips.
"""
