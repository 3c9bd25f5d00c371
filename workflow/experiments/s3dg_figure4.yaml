# yaml-language-server: $schema=../schemas/experiments.json
# S3D-G (Xie et al. 2018), Figure 4: accuracy against MACs of networks that are 3D in the layers K and above (top-heavy)
# or K and below (bottom-heavy), with full or separable convolutions. `flowdistill list models` counts their MACs.
# Top-heavy with K = 0 and bottom-heavy with K = 10 are the whole network in 3D, I3D or S3D.
_mini: &mini
  stage: train_baseline
  dataset: mini_kinetics200
  frame_format: square256_25fps
  init_from: imagenet
  recipe: mini_kinetics
  protocols: [all_frames_250]

_something: &something
  stage: train_baseline
  dataset: something_v1
  frame_format: short256_native
  init_from: imagenet
  recipe: something_something
  protocols: [all_frames_64]

i3d_mini:
  <<: *mini
  description: "I3D on Mini-Kinetics-200"
  model: {name: i3d}

i2d_mini:
  <<: *mini
  description: "I2D on Mini-Kinetics-200"
  model: {name: i2d}

s3d_mini:
  <<: *mini
  description: "S3D on Mini-Kinetics-200, temporal convolutions in all four branches"
  model: {name: s3d_paper}

s3d_two_branches_mini:
  <<: *mini
  description: "S3D on Mini-Kinetics-200, temporal convolutions in two branches"
  model: {name: s3d_paper, options: {temporal_branches: 2}}

fast_s3d_mini:
  <<: *mini
  description: "Fast-S3D on Mini-Kinetics-200: its top two layers are 3D (top-heavy S3D, K = 9)"
  model: {name: fast_s3d}

fast_s3d_something:
  <<: *something
  description: "Fast-S3D on Something-something: its top two layers are 3D (top-heavy S3D, K = 9)"
  model: {name: fast_s3d}

top_heavy_i3d_k1_mini: {<<: *mini, description: "Top-heavy I3D, K = 1", model: {name: top_heavy_i3d_k1}}
top_heavy_i3d_k2_mini: {<<: *mini, description: "Top-heavy I3D, K = 2", model: {name: top_heavy_i3d_k2}}
top_heavy_i3d_k3_mini: {<<: *mini, description: "Top-heavy I3D, K = 3", model: {name: top_heavy_i3d_k3}}
top_heavy_i3d_k4_mini: {<<: *mini, description: "Top-heavy I3D, K = 4", model: {name: top_heavy_i3d_k4}}
top_heavy_i3d_k5_mini: {<<: *mini, description: "Top-heavy I3D, K = 5", model: {name: top_heavy_i3d_k5}}
top_heavy_i3d_k6_mini: {<<: *mini, description: "Top-heavy I3D, K = 6", model: {name: top_heavy_i3d_k6}}
top_heavy_i3d_k7_mini: {<<: *mini, description: "Top-heavy I3D, K = 7", model: {name: top_heavy_i3d_k7}}
top_heavy_i3d_k8_mini: {<<: *mini, description: "Top-heavy I3D, K = 8", model: {name: top_heavy_i3d_k8}}
top_heavy_i3d_k9_mini: {<<: *mini, description: "Top-heavy I3D, K = 9", model: {name: top_heavy_i3d_k9}}
top_heavy_i3d_k10_mini: {<<: *mini, description: "Top-heavy I3D, K = 10", model: {name: top_heavy_i3d_k10}}

bottom_heavy_i3d_k0_mini: {<<: *mini, description: "Bottom-heavy I3D, K = 0", model: {name: bottom_heavy_i3d_k0}}
bottom_heavy_i3d_k1_mini: {<<: *mini, description: "Bottom-heavy I3D, K = 1", model: {name: bottom_heavy_i3d_k1}}
bottom_heavy_i3d_k2_mini: {<<: *mini, description: "Bottom-heavy I3D, K = 2", model: {name: bottom_heavy_i3d_k2}}
bottom_heavy_i3d_k3_mini: {<<: *mini, description: "Bottom-heavy I3D, K = 3", model: {name: bottom_heavy_i3d_k3}}
bottom_heavy_i3d_k4_mini: {<<: *mini, description: "Bottom-heavy I3D, K = 4", model: {name: bottom_heavy_i3d_k4}}
bottom_heavy_i3d_k5_mini: {<<: *mini, description: "Bottom-heavy I3D, K = 5", model: {name: bottom_heavy_i3d_k5}}
bottom_heavy_i3d_k6_mini: {<<: *mini, description: "Bottom-heavy I3D, K = 6", model: {name: bottom_heavy_i3d_k6}}
bottom_heavy_i3d_k7_mini: {<<: *mini, description: "Bottom-heavy I3D, K = 7", model: {name: bottom_heavy_i3d_k7}}
bottom_heavy_i3d_k8_mini: {<<: *mini, description: "Bottom-heavy I3D, K = 8", model: {name: bottom_heavy_i3d_k8}}
bottom_heavy_i3d_k9_mini: {<<: *mini, description: "Bottom-heavy I3D, K = 9", model: {name: bottom_heavy_i3d_k9}}

top_heavy_s3d_k1_mini: {<<: *mini, description: "Top-heavy S3D, K = 1", model: {name: top_heavy_s3d_k1}}
top_heavy_s3d_k2_mini: {<<: *mini, description: "Top-heavy S3D, K = 2", model: {name: top_heavy_s3d_k2}}
top_heavy_s3d_k3_mini: {<<: *mini, description: "Top-heavy S3D, K = 3", model: {name: top_heavy_s3d_k3}}
top_heavy_s3d_k4_mini: {<<: *mini, description: "Top-heavy S3D, K = 4", model: {name: top_heavy_s3d_k4}}
top_heavy_s3d_k5_mini: {<<: *mini, description: "Top-heavy S3D, K = 5", model: {name: top_heavy_s3d_k5}}
top_heavy_s3d_k6_mini: {<<: *mini, description: "Top-heavy S3D, K = 6", model: {name: top_heavy_s3d_k6}}
top_heavy_s3d_k7_mini: {<<: *mini, description: "Top-heavy S3D, K = 7", model: {name: top_heavy_s3d_k7}}
top_heavy_s3d_k8_mini: {<<: *mini, description: "Top-heavy S3D, K = 8", model: {name: top_heavy_s3d_k8}}
top_heavy_s3d_k10_mini: {<<: *mini, description: "Top-heavy S3D, K = 10", model: {name: top_heavy_s3d_k10}}

bottom_heavy_s3d_k0_mini: {<<: *mini, description: "Bottom-heavy S3D, K = 0", model: {name: bottom_heavy_s3d_k0}}
bottom_heavy_s3d_k1_mini: {<<: *mini, description: "Bottom-heavy S3D, K = 1", model: {name: bottom_heavy_s3d_k1}}
bottom_heavy_s3d_k2_mini: {<<: *mini, description: "Bottom-heavy S3D, K = 2", model: {name: bottom_heavy_s3d_k2}}
bottom_heavy_s3d_k3_mini: {<<: *mini, description: "Bottom-heavy S3D, K = 3", model: {name: bottom_heavy_s3d_k3}}
bottom_heavy_s3d_k4_mini: {<<: *mini, description: "Bottom-heavy S3D, K = 4", model: {name: bottom_heavy_s3d_k4}}
bottom_heavy_s3d_k5_mini: {<<: *mini, description: "Bottom-heavy S3D, K = 5", model: {name: bottom_heavy_s3d_k5}}
bottom_heavy_s3d_k6_mini: {<<: *mini, description: "Bottom-heavy S3D, K = 6", model: {name: bottom_heavy_s3d_k6}}
bottom_heavy_s3d_k7_mini: {<<: *mini, description: "Bottom-heavy S3D, K = 7", model: {name: bottom_heavy_s3d_k7}}
bottom_heavy_s3d_k8_mini: {<<: *mini, description: "Bottom-heavy S3D, K = 8", model: {name: bottom_heavy_s3d_k8}}
bottom_heavy_s3d_k9_mini: {<<: *mini, description: "Bottom-heavy S3D, K = 9", model: {name: bottom_heavy_s3d_k9}}

top_heavy_i3d_k1_something: {<<: *something, description: "Top-heavy I3D, K = 1", model: {name: top_heavy_i3d_k1}}
top_heavy_i3d_k2_something: {<<: *something, description: "Top-heavy I3D, K = 2", model: {name: top_heavy_i3d_k2}}
top_heavy_i3d_k3_something: {<<: *something, description: "Top-heavy I3D, K = 3", model: {name: top_heavy_i3d_k3}}
top_heavy_i3d_k4_something: {<<: *something, description: "Top-heavy I3D, K = 4", model: {name: top_heavy_i3d_k4}}
top_heavy_i3d_k5_something: {<<: *something, description: "Top-heavy I3D, K = 5", model: {name: top_heavy_i3d_k5}}
top_heavy_i3d_k6_something: {<<: *something, description: "Top-heavy I3D, K = 6", model: {name: top_heavy_i3d_k6}}
top_heavy_i3d_k7_something: {<<: *something, description: "Top-heavy I3D, K = 7", model: {name: top_heavy_i3d_k7}}
top_heavy_i3d_k8_something: {<<: *something, description: "Top-heavy I3D, K = 8", model: {name: top_heavy_i3d_k8}}
top_heavy_i3d_k9_something: {<<: *something, description: "Top-heavy I3D, K = 9", model: {name: top_heavy_i3d_k9}}
top_heavy_i3d_k10_something: {<<: *something, description: "Top-heavy I3D, K = 10", model: {name: top_heavy_i3d_k10}}

bottom_heavy_i3d_k0_something: {<<: *something, description: "Bottom-heavy I3D, K = 0", model: {name: bottom_heavy_i3d_k0}}
bottom_heavy_i3d_k1_something: {<<: *something, description: "Bottom-heavy I3D, K = 1", model: {name: bottom_heavy_i3d_k1}}
bottom_heavy_i3d_k2_something: {<<: *something, description: "Bottom-heavy I3D, K = 2", model: {name: bottom_heavy_i3d_k2}}
bottom_heavy_i3d_k3_something: {<<: *something, description: "Bottom-heavy I3D, K = 3", model: {name: bottom_heavy_i3d_k3}}
bottom_heavy_i3d_k4_something: {<<: *something, description: "Bottom-heavy I3D, K = 4", model: {name: bottom_heavy_i3d_k4}}
bottom_heavy_i3d_k5_something: {<<: *something, description: "Bottom-heavy I3D, K = 5", model: {name: bottom_heavy_i3d_k5}}
bottom_heavy_i3d_k6_something: {<<: *something, description: "Bottom-heavy I3D, K = 6", model: {name: bottom_heavy_i3d_k6}}
bottom_heavy_i3d_k7_something: {<<: *something, description: "Bottom-heavy I3D, K = 7", model: {name: bottom_heavy_i3d_k7}}
bottom_heavy_i3d_k8_something: {<<: *something, description: "Bottom-heavy I3D, K = 8", model: {name: bottom_heavy_i3d_k8}}
bottom_heavy_i3d_k9_something: {<<: *something, description: "Bottom-heavy I3D, K = 9", model: {name: bottom_heavy_i3d_k9}}

top_heavy_s3d_k1_something: {<<: *something, description: "Top-heavy S3D, K = 1", model: {name: top_heavy_s3d_k1}}
top_heavy_s3d_k2_something: {<<: *something, description: "Top-heavy S3D, K = 2", model: {name: top_heavy_s3d_k2}}
top_heavy_s3d_k3_something: {<<: *something, description: "Top-heavy S3D, K = 3", model: {name: top_heavy_s3d_k3}}
top_heavy_s3d_k4_something:
  <<: *something
  description: "Top-heavy S3D, K = 4"
  model: {name: top_heavy_s3d_k4}
  features: [MaxPool_5a_2x2]   # Figure 7
top_heavy_s3d_k5_something: {<<: *something, description: "Top-heavy S3D, K = 5", model: {name: top_heavy_s3d_k5}}
top_heavy_s3d_k6_something: {<<: *something, description: "Top-heavy S3D, K = 6", model: {name: top_heavy_s3d_k6}}
top_heavy_s3d_k7_something: {<<: *something, description: "Top-heavy S3D, K = 7", model: {name: top_heavy_s3d_k7}}
top_heavy_s3d_k8_something: {<<: *something, description: "Top-heavy S3D, K = 8", model: {name: top_heavy_s3d_k8}}
top_heavy_s3d_k10_something: {<<: *something, description: "Top-heavy S3D, K = 10", model: {name: top_heavy_s3d_k10}}

bottom_heavy_s3d_k0_something: {<<: *something, description: "Bottom-heavy S3D, K = 0", model: {name: bottom_heavy_s3d_k0}}
bottom_heavy_s3d_k1_something: {<<: *something, description: "Bottom-heavy S3D, K = 1", model: {name: bottom_heavy_s3d_k1}}
bottom_heavy_s3d_k2_something: {<<: *something, description: "Bottom-heavy S3D, K = 2", model: {name: bottom_heavy_s3d_k2}}
bottom_heavy_s3d_k3_something: {<<: *something, description: "Bottom-heavy S3D, K = 3", model: {name: bottom_heavy_s3d_k3}}
bottom_heavy_s3d_k4_something:
  <<: *something
  description: "Bottom-heavy S3D, K = 4"
  model: {name: bottom_heavy_s3d_k4}
  features: [MaxPool_5a_2x2]   # Figure 7
bottom_heavy_s3d_k5_something: {<<: *something, description: "Bottom-heavy S3D, K = 5", model: {name: bottom_heavy_s3d_k5}}
bottom_heavy_s3d_k6_something: {<<: *something, description: "Bottom-heavy S3D, K = 6", model: {name: bottom_heavy_s3d_k6}}
bottom_heavy_s3d_k7_something: {<<: *something, description: "Bottom-heavy S3D, K = 7", model: {name: bottom_heavy_s3d_k7}}
bottom_heavy_s3d_k8_something: {<<: *something, description: "Bottom-heavy S3D, K = 8", model: {name: bottom_heavy_s3d_k8}}
bottom_heavy_s3d_k9_something: {<<: *something, description: "Bottom-heavy S3D, K = 9", model: {name: bottom_heavy_s3d_k9}}
