"""Verify the score files of multi-label models, which have the layout of ``classification.scores``."""

from pipeline_lib.tasks.classification.scores import check

__all__ = ["check"]
