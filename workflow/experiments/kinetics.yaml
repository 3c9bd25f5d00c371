# yaml-language-server: $schema=../schemas/experiments.json
# D3D, its teacher and its baseline on Kinetics (D3D, Tables 2 and 3). All three use S3D-G's initialization and one
# recipe ("the same S3D-G hyperparameters", section 5.3). The model is TF-slim's version of S3D-G, which D3D's authors
# used.
_s3dg: &s3dg
  frame_format: square256_25fps
  model: {name: s3dg_slim}
  init_from: imagenet
  recipe: d3d
  protocols: [all_frames_250]

teacher_k400:
  <<: *s3dg
  description: S3D-G temporal stream (TV-L1) on Kinetics-400, the teacher
  stage: train_teacher
  dataset: kinetics400
  modality: flow
  motion: tvl1
  released: {weights: d3d/s3dg_kinetics_400_flow}

baseline_k400:
  <<: *s3dg
  description: S3D-G spatial stream on Kinetics-400
  stage: train_baseline
  dataset: kinetics400
  released: {weights: d3d/s3dg_kinetics_400_rgb}

d3d_k400:
  <<: *s3dg
  description: D3D on Kinetics-400
  stage: distill
  dataset: kinetics400
  teacher: teacher_k400
  objective: {name: distillation, endpoint: logits, distill_weight: 1.0}   # λ = 1 (section 5.3)
  released: {weights: d3d/d3d_kinetics_400}

two_stream_k400:
  description: S3D-G two-stream on Kinetics-400
  members: [baseline_k400, teacher_k400]
  protocols: [all_frames_250]

d3d_s3dg_k400:
  description: D3D + S3D-G (both RGB) on Kinetics-400
  members: [d3d_k400, baseline_k400]
  protocols: [all_frames_250]

teacher_k600:
  <<: *s3dg
  description: S3D-G temporal stream (TV-L1) on Kinetics-600, the teacher
  stage: train_teacher
  dataset: kinetics600
  modality: flow
  motion: tvl1
  released: {weights: d3d/s3dg_kinetics_600_flow}

baseline_k600:
  <<: *s3dg
  description: S3D-G spatial stream on Kinetics-600
  stage: train_baseline
  dataset: kinetics600
  released: {weights: d3d/s3dg_kinetics_600_rgb}

d3d_k600:
  <<: *s3dg
  description: D3D on Kinetics-600
  stage: distill
  dataset: kinetics600
  teacher: teacher_k600
  objective: {name: distillation, endpoint: logits, distill_weight: 1.0}
  released: {weights: d3d/d3d_kinetics_600}

two_stream_k600:
  description: S3D-G two-stream on Kinetics-600
  members: [baseline_k600, teacher_k600]
  protocols: [all_frames_250]

d3d_s3dg_k600:
  description: D3D + S3D-G (both RGB) on Kinetics-600
  members: [d3d_k600, baseline_k600]
  protocols: [all_frames_250]

# The papers report no results for D3D on Mini-Kinetics-200.
_mini: &mini
  <<: *s3dg
  dataset: mini_kinetics200
  recipe: mini_kinetics

teacher_mini:
  <<: *mini
  description: S3D-G temporal stream (TV-L1) on Mini-Kinetics-200, the teacher
  stage: train_teacher
  modality: flow
  motion: tvl1

baseline_mini:
  <<: *mini
  description: S3D-G spatial stream on Mini-Kinetics-200
  stage: train_baseline

d3d_mini:
  <<: *mini
  description: D3D on Mini-Kinetics-200
  stage: distill
  teacher: teacher_mini
  objective: {name: distillation, endpoint: logits, distill_weight: 1.0}

two_stream_mini:
  description: S3D-G two-stream on Mini-Kinetics-200
  members: [baseline_mini, teacher_mini]
  protocols: [all_frames_250]

d3d_s3dg_mini:
  description: D3D + S3D-G (both RGB) on Mini-Kinetics-200
  members: [d3d_mini, baseline_mini]
  protocols: [all_frames_250]
