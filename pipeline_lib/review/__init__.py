"""The labeling page of ``flowdistill review`` (docs/review.md)."""
