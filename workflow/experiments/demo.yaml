# yaml-language-server: $schema=../schemas/experiments.json
# `demo` shows two-phase distillation, a method for small datasets that is neither D3D nor MoDist (docs/method.md).
# The baseline gets as many steps as the teacher and both phases together, but it cannot use the unlabeled videos.
teacher_shapes:
  description: Flow teacher, 200 steps on the labeled videos
  stage: train_teacher
  dataset: shapes
  train_fraction: 0.2
  frame_format: short64_native
  modality: flow
  motion: dis_pairs
  model: {name: motion_net_small}
  recipe: demo_pairs
  objective: {name: classification, label_smoothing: 0.1}
  protocols: [two_clips]

stem_shapes:
  description: Phase 1, an RGB stem learns the teacher's early features from all videos, without labels
  stage: distill
  dataset: shapes
  frame_format: short64_native
  model: {name: motion_net_small}
  teacher: teacher_shapes
  recipe: demo_pairs
  overrides: {steps: 500, schedule: {lr: 0.01}, optimizer: {weight_decay: 0.01}, sampling: {color_mixing: true}}
  objective: {name: stem_distillation, endpoints: [stem, block1]}
  protocols: []

student_shapes:
  extends: teacher_shapes
  description: Two-phase student, which needs no flow at inference
  stage: finetune
  modality: rgb
  motion: null
  init_from: stem_shapes
  overrides: {steps: 100, schedule: {lr: 0.001}, sampling: {color_mixing: true}}

baseline_shapes:
  extends: student_shapes
  description: RGB baseline with the same network and augmentation, 800 steps
  stage: train_baseline
  init_from: random
  overrides: {steps: 800, schedule: {lr: 0.003}}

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
