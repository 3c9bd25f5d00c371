# yaml-language-server: $schema=../schemas/experiments.json
# D3D's Table 2, restricted to the videos that were available to its authors in October 2018 (section 5.1).
# docs/manifests.md shows how to configure that list. All other settings match kinetics.yaml.
_s3dg: &s3dg
  frame_format: square256_25fps
  model: {name: s3dg_slim}
  init_from: imagenet
  recipe: d3d
  protocols: [all_frames_250]

teacher_october2018:
  <<: *s3dg
  description: S3D-G temporal stream (TV-L1) on Kinetics-400 of October 2018, the teacher
  stage: train_teacher
  dataset: kinetics400_october2018
  modality: flow
  motion: tvl1

baseline_october2018:
  <<: *s3dg
  description: S3D-G spatial stream on Kinetics-400 of October 2018
  stage: train_baseline
  dataset: kinetics400_october2018

d3d_october2018_rgb:
  <<: *s3dg
  description: D3D on Kinetics-400 of October 2018
  stage: distill
  dataset: kinetics400_october2018
  teacher: teacher_october2018
  objective: {name: distillation, endpoint: logits, distill_weight: 1.0}   # λ = 1 (section 5.3)

two_stream_october2018:
  description: S3D-G two-stream on Kinetics-400 of October 2018
  members: [baseline_october2018, teacher_october2018]
  protocols: [all_frames_250]

d3d_s3dg_october2018:
  description: D3D + S3D-G (both RGB) on Kinetics-400 of October 2018
  members: [d3d_october2018_rgb, baseline_october2018]
  protocols: [all_frames_250]
