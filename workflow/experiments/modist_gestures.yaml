# yaml-language-server: $schema=../schemas/experiments.json
# Does an RGB network learn motion without labels? MoDist against contrast of RGB alone, five seeds each (docs/results.md).
_common: &common
  stage: finetune
  seeds: [0, 1, 2, 3, 4]
  protocols: [one_clip]
_contrast: &contrast
  name: modist
  # Nearly as many negatives as there are gestures to learn from.
  bank_size: 128
  hidden_width: null
  momentum: 0.98
  temperature: 0.5
  threshold: 0.0

# Gestures. A narrow ResNet, whose step costs a third of the narrow S3D-G's.
_egogestar: &egogestar
  <<: *common
  dataset: egogestar
  frame_format: short48_8fps
  model:
    name: modist_r18
    options: {width: 8, stem_kernel: 3, temporal_kernels: [1, 3, 3, 3], stem_init: differences}
  splits: [1, 2, 3, 4]

_egogestar_pretrain: &egogestar_pretrain
  <<: *egogestar
  stage: pretrain
  recipe: gestures_modist
  protocols: []

egogestar_modist:
  <<: *egogestar_pretrain
  description: MoDist on gestures, no labels
  motion: tvl1_small
  objective:
    <<: *contrast
    motion_frames: 8
    motion_stride: 4
    motion_network:
      name: modist_motion_r50_stacked
      options: {depth: 18, num_frames: 8, zero_init_final_norm: false}

egogestar_rgb_only:
  <<: *egogestar_pretrain
  description: RGB-only on gestures, no labels
  objective: {<<: *contrast, losses: [visual]}

_egogestar_linear: &egogestar_linear
  <<: *egogestar
  recipe: gestures_linear
  objective: {name: classification, freeze_backbone: true, normalize_features: true}

egogestar_modist_linear:
  <<: *egogestar_linear
  description: Linear classifier on MoDist's features
  init_from: egogestar_modist

egogestar_rgb_only_linear:
  <<: *egogestar_linear
  description: Linear classifier on RGB-only features
  init_from: egogestar_rgb_only

egogestar_random_linear:
  <<: *egogestar_linear
  description: Linear classifier on random features
