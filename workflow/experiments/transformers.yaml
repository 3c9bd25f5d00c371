# yaml-language-server: $schema=../schemas/experiments.json
# These experiments, which are not from a paper, distill S3D-G flow teachers into torchvision's video transformers with
# D3D's loss. A teacher sees the same frames as its student, so there is one teacher for 16-frame clips and one for
# 32-frame clips. Clips keep their aspect ratio, as they did when the students were pretrained.
_transformer: &transformer
  dataset: kinetics400
  frame_format: short256_25fps
  recipe: transformer
  protocols: [ten_clips]

_mvit: &mvit
  <<: *transformer
  model: {name: torchvision/mvit_v2_s}
  init_from: torchvision/mvit_v2_s

_swin: &swin
  <<: *transformer
  model: {name: torchvision/swin3d_t}
  init_from: torchvision/swin3d_t
  overrides: {sampling: {num_frames: 32, stride: 2}}   # matches the pretrained weights

_teacher: &teacher
  <<: *transformer
  stage: train_teacher
  modality: flow
  motion: tvl1
  model: {name: s3dg_slim}
  init_from: imagenet
  recipe: d3d

teacher_16x4_k400:
  <<: *teacher
  description: S3D-G temporal stream (TV-L1) on 16 frames, 4 apart, of Kinetics-400, a teacher
  overrides: {sampling: {num_frames: 16, stride: 4, resize: null, short_side: [256, 320]}}

teacher_32x2_k400:
  <<: *teacher
  description: S3D-G temporal stream (TV-L1) on 32 frames, 2 apart, of Kinetics-400, a teacher
  overrides: {sampling: {num_frames: 32, stride: 2, resize: null, short_side: [256, 320]}}

mvit_v2_s_k400:
  <<: *mvit
  description: MViTv2-S on Kinetics-400, trained on as long without a teacher
  stage: train_baseline

d3d_mvit_v2_s_k400:
  <<: *mvit
  description: MViTv2-S distilled from flow at the logits, on Kinetics-400
  stage: distill
  teacher: teacher_16x4_k400
  objective: {name: distillation, endpoint: logits, distill_weight: 1.0}

d3d_mvit_v2_s_blocks13_k400:
  <<: *mvit
  description: MViTv2-S distilled from flow at its third stage, through an adapter to Mixed_4f, on Kinetics-400
  stage: distill
  teacher: teacher_16x4_k400
  objective: {name: distillation, endpoint: blocks.13, teacher_endpoint: Mixed_4f, distill_weight: 100.0}

swin3d_t_k400:
  <<: *swin
  description: Video Swin-T on Kinetics-400, trained on as long without a teacher
  stage: train_baseline

d3d_swin3d_t_k400:
  <<: *swin
  description: Video Swin-T distilled from flow at the logits, on Kinetics-400
  stage: distill
  teacher: teacher_32x2_k400
  objective: {name: distillation, endpoint: logits, distill_weight: 1.0}
