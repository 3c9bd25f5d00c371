# yaml-language-server: $schema=../schemas/experiments.json
# `demo_d3d`: D3D's joint training of S3D-G, about ten minutes on two CPU cores.
_demo: &demo
  dataset: synthetic
  frame_format: short64_native
  model: {name: s3dg_slim, options: {depth_multiplier: 0.25, temporal_init: random}}
  protocols: [two_clips]

teacher_demo:
  <<: *demo
  description: Temporal stream (TV-L1 flow), the teacher
  stage: train_teacher
  modality: flow
  motion: tvl1_small
  recipe: demo_flow

# The stem is initialized with frame differences. With a random stem, two seeds of the baseline were ten points apart.
_demo_rgb: &demo_rgb
  <<: *demo
  model: {name: s3dg_slim, options: {depth_multiplier: 0.25, temporal_init: random, stem_init: differences}}

baseline_demo:
  <<: *demo_rgb
  description: Spatial stream (RGB), trained on the labels alone
  stage: train_baseline
  recipe: demo_rgb
  seeds: [0, 1]   # also for the RGB + RGB ensemble
  features: &features [Mixed_3c, Mixed_4f, Mixed_5c]   # for the report's t-SNE

d3d_demo:
  <<: *demo_rgb
  description: "D3D: spatial stream distilled from the temporal one, at Mixed_4f"
  stage: distill
  recipe: demo_rgb
  seeds: [0, 1]
  teacher: teacher_demo
  # D3D uses λ = 100 at Mixed_4f (Table 6). Distilling logits works best in the paper, but that takes 140,000 steps.
  objective: {name: distillation, endpoint: Mixed_4f, distill_weight: 100.0}
  features: *features

d3d_demo_transfer:
  <<: *demo
  description: D3D fine-tuned on the second synthetic set
  stage: finetune
  dataset: synthetic_transfer
  recipe: demo_finetune
  init_from: d3d_demo

rgb_flow_demo:
  description: "Two-stream: spatial + temporal"
  members: [baseline_demo, teacher_demo]
  protocols: [two_clips]

rgb_rgb_demo:
  description: Two spatial streams of different seeds
  members: [baseline_demo@0, baseline_demo@1]
  protocols: [two_clips]
