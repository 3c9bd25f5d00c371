"""A plug-in with a model, a distillation distance, an objective and a dataset format."""

import json
from pathlib import Path

import torch.nn.functional as F
from torch import nn

from flowdistill import Video, register_dataset, register_distance, register_model, register_objective


def conv_block(in_channels, out_channels):
    """Return a convolution that halves the height and width, with BatchNorm and ReLU."""
    conv = nn.Conv3d(in_channels, out_channels, kernel_size=3, stride=(1, 2, 2), padding=1, bias=False)
    return nn.Sequential(conv, nn.BatchNorm3d(out_channels), nn.ReLU())


@register_model("tiny_net", layers=["stem", "stage1"], head="fc")
class TinyNet(nn.Module):
    """Two 3D convolutions and a linear classifier."""

    def __init__(self, num_classes: int, in_channels: int, width: int = 16, dropout: float = 0.0):
        super().__init__()
        self.stem = conv_block(in_channels, width)
        self.stage1 = conv_block(width, 2 * width)
        self.dropout = nn.Dropout(dropout)
        self.fc = nn.Linear(2 * width, num_classes)

    def forward(self, clip):
        """Map clips (B, C, T, H, W) to logits (B, num_classes)."""
        features = self.stage1(self.stem(clip))
        return self.fc(self.dropout(features.mean(dim=(2, 3, 4))))


@register_distance("cosine")
def cosine(student, teacher):
    """Return one minus the mean cosine similarity."""
    return 1 - F.cosine_similarity(student.flatten(1), teacher.flatten(1)).mean()


@register_objective("attention_transfer", teacher=True, teacher_logits=False)
def attention_transfer(batch, student, teacher, layer: str = "stage1", weight: float = 1.0):
    """Match the teacher's attention maps (Zagoruyko and Komodakis 2017, equation 2)."""
    outputs, targets = student(batch, layer), teacher(batch, layer)
    attention, target = (F.normalize(x[layer].square().mean(dim=1).flatten(1)) for x in (outputs, targets))
    attention_loss = (attention - target).norm(dim=1).mean()
    ce_loss = F.cross_entropy(outputs["logits"], batch["labels"])
    return {"total": ce_loss + weight * attention_loss, "attention": attention_loss}


@register_dataset("json_lines", annotations=["index"])
def read_json_lines(config):
    """Read one JSON object per video."""
    for line in Path(config.annotations["index"]).read_text().splitlines():
        entry = json.loads(line)
        yield Video(path=entry["file"], labels=[entry["direction"]], subset=entry["subset"])
