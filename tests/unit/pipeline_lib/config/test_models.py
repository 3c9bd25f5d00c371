"""Test the reasons why one model cannot load the weights of another."""

from pipeline_lib.config.models import ModelConfig, incompatibilities


def reasons(model: ModelConfig, source: ModelConfig) -> str:
    return "; ".join(incompatibilities(model, "rgb", source, "rgb"))


def test_an_option_that_only_one_model_uses_is_not_reported_as_equal() -> None:
    options = {"width_rule": "torchvision"}
    model = ModelConfig(name="torchvision/r3d_18", options=options)
    source = ModelConfig(name="torchvision/r2plus1d_18", options=options)
    assert "width_rule is torchvision there and unused here" in reasons(model, source)


def test_widths_that_differ_through_their_minimum_are_not_reported_as_equal() -> None:
    model = ModelConfig(name="s3dg_slim", options={"depth_multiplier": 0.125, "min_depth": 8})
    source = ModelConfig(name="s3dg_slim", options={"depth_multiplier": 0.125, "min_depth": 4})
    assert reasons(model, source).startswith("depth_multiplier is 0.125 in both, but")
