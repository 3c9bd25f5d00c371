"""Test that the papers' experiment variants exist, and that one setting selects their initial weights."""

from typing import Any

import pytest


def test_every_d3d_variant_exists_for_kinetics600_and_mini_kinetics(planned: Any) -> None:
    configuration = planned().configuration
    tables = [table for table in configuration.tables.values() if table.paper == "D3D"]
    in_tables = {name for table in tables for name in table.experiments if name.endswith("_k400")}
    # The per-layer probes and the clipped baseline exist only for Kinetics-400.
    in_tables = {name for name in in_tables if "_flow_" not in name or "_flow_loss" in name}
    in_tables = {name for name in in_tables if not name.startswith("baseline_clipped_")}
    further = {
        *("d3d_literal_k400", "d3d_kl_k400", "mars_k400", "d3d_cosine_k400", "d3d_adamw_k400", "baseline_adamw_k400"),
        *("nl_s3dg_k400", "s3dg_predicted_flow_simple_k400", "s3dg_flow_loss_simple_k400"),
        *(f"{kind}_flow_probe_{decoder}_k400" for kind in ("baseline", "d3d") for decoder in ("simple", "pwc")),
    }
    variants = {name.removesuffix("_k400") for name in in_tables | further}
    assert len(variants) > 25
    wanted = {f"{name}_{suffix}" for name in variants for suffix in ("k600", "mini")}
    # On Mini-Kinetics, I3D's RGB stream is named as in Figure 4 of the S3D-G paper.
    assert wanted - {"i3d_rgb_mini"} | {"i3d_mini"} <= set(configuration.experiments)


@pytest.mark.slow
def test_init_from_sets_the_initial_weights_of_every_inception_network(planned: Any) -> None:
    plan = planned({"init_from": "imported/inception_v1"})
    (replicate,) = plan.replicates("d3d_k400")
    assert replicate.training.init_from == "imported/inception_v1"
    assert replicate.training.teacher.init_from == "imported/inception_v1"
    assert [path.name for path in replicate.source_weights] == ["weights.safetensors", "inception_v1.safetensors"]
    by_default = planned()
    for name in ("d3d_k400", "baseline_k600", "i3d_something", "top_heavy_s3d_k3_mini", "teacher_mini", "nl_s3dg_k400"):
        assert by_default.replicates(name)[0].training.init_from == "imported/torchvision/googlenet", name
        assert by_default.replicates(name)[0].training.model.options["norm_scale"] is True
        assert planned({"init_from": "random"}).replicates(name)[0].training.init_from == "random"
    # A fine-tuned network inherits the options implied by its source's initial weights.
    assert by_default.replicates("d3d_ucf101")[0].training.model.options["norm_scale"] is True
    assert planned({"init_from": "random"}).replicates("d3d_ucf101")[0].training.model.options["norm_scale"] is None
    for name in ("d3d_demo", "r2plus1d_18_8f_k400", "modist_k400", "scratch_ucf101_full"):
        assert by_default.replicates(name)[0].training.init_from == "random", name
