"""Skip training steps with a non-finite loss."""

import torch
from torch import nn


class SkippedSteps:
    """Rollback for steps with a non-finite loss.

    A non-finite loss is detected before the optimizer step, when only buffers (BatchNorm statistics) have changed.
    Those are therefore backed up before every step.

    Attributes:
        allowed: Maximum number of skipped steps. 0 disables the backup.
        count: Number of steps skipped so far.
    """

    def __init__(self, module: nn.Module, allowed: int) -> None:
        self.allowed, self.count = allowed, 0
        self._buffers = list(module.buffers()) if allowed else []
        self._copies = [buffer.clone() for buffer in self._buffers]

    def remember(self) -> None:
        """Back up the buffers before a step."""
        if self._buffers:
            torch._foreach_copy_(self._copies, self._buffers)

    def undo(self) -> bool:
        """Count a skipped step and restore the buffers. Return False if the limit is exceeded."""
        self.count += 1
        if self.count > self.allowed:
            return False
        if self._buffers:
            torch._foreach_copy_(self._buffers, self._copies)
        return True
