"""Tiny random models of each supported family, saved as the Hugging Face Hub would serve them."""

import json
from pathlib import Path

SIDE = 32
FAMILIES = ("vit", "clip", "resnet", "xclip", "videomae", "timesformer", "vivit", "vjepa2")


def tiny_backbone(family: str, folder: Path, depth: int = 1) -> str:
    """Save a model and its processor in ``folder``, and return the folder."""
    import torch
    import transformers as hf

    width = {"hidden_size": 24, "num_hidden_layers": depth, "num_attention_heads": 2, "intermediate_size": 16}
    vit = width | {"image_size": SIDE, "patch_size": 16}
    mit = {f"mit_{name}": value for name, value in width.items()} | {"mit_num_hidden_layers": 1}
    predictor = {"pred_hidden_size": 24, "pred_num_hidden_layers": 1, "pred_num_attention_heads": 2}
    models = {
        "vit": lambda: hf.ViTForImageClassification(hf.ViTConfig(**vit)),
        "clip": lambda: hf.CLIPModel(hf.CLIPConfig(text_config=width, vision_config=vit)),
        "resnet": lambda: hf.ResNetModel(hf.ResNetConfig(embedding_size=8, hidden_sizes=[8, 16], depths=[depth] * 2)),
        "xclip": lambda: hf.XCLIPModel(
            hf.XCLIPConfig(text_config=width, vision_config=vit | mit | {"num_frames": 4}, projection_dim=24)
        ),
        "videomae": lambda: hf.VideoMAEForVideoClassification(hf.VideoMAEConfig(**vit, num_frames=4)),
        "timesformer": lambda: hf.TimesformerForVideoClassification(hf.TimesformerConfig(**vit, num_frames=4)),
        "vivit": lambda: hf.VivitForVideoClassification(hf.VivitConfig(**width, image_size=SIDE, num_frames=4)),
        "vjepa2": lambda: hf.VJEPA2Model(hf.VJEPA2Config(**width, **predictor, crop_size=SIDE, frames_per_clip=4)),
    }
    square = {"height": SIDE, "width": SIDE}
    cropped = {"size": {"shortest_edge": SIDE}, "crop_size": square}
    processors = {
        "vit": lambda: hf.ViTImageProcessor(size=square),
        "clip": lambda: hf.CLIPImageProcessor(**cropped),
        "resnet": lambda: hf.ConvNextImageProcessor(size={"shortest_edge": SIDE}),
        "vivit": lambda: hf.VivitImageProcessor(**cropped),
        "vjepa2": lambda: hf.VJEPA2VideoProcessor(crop_size=SIDE),
    }
    torch.manual_seed(0)
    models[family]().save_pretrained(folder)
    processors.get(family, lambda: hf.VideoMAEImageProcessor(**cropped))().save_pretrained(folder)
    return str(folder)


def tiny_timm_backbone(architecture: str, folder: Path) -> str:
    """Save a random timm model, such as ``test_resnet``, in ``folder``, and return the folder."""
    import timm
    from safetensors.torch import save_file

    model = timm.create_model(architecture)
    config = {"architecture": architecture, "num_classes": 1000, "pretrained_cfg": model.pretrained_cfg}
    folder.mkdir(exist_ok=True)
    (folder / "config.json").write_text(json.dumps(config))
    save_file(model.state_dict(), folder / "model.safetensors")
    return str(folder)
