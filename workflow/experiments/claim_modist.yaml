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
  recipe: claim_egogestar
  overrides: {steps: 450, val_every: 75, save_every: 150, schedule: {lr: 0.01}}
  splits: [1, 2, 3, 4]

_egogestar_pretrain: &egogestar_pretrain
  <<: *egogestar
  stage: pretrain
  recipe: claim_modist
  overrides: {}
  protocols: []

egogestar_modist:
  <<: *egogestar_pretrain
  description: MoDist on gestures, no labels
  motion: tvl1_small
  objective: &modist
    <<: *contrast
    motion_frames: 8
    motion_stride: 4
    motion_network:
      name: modist_motion_r50_stacked
      options: {depth: 18, num_frames: 8, zero_init_final_norm: false}

egogestar_rgb_only:
  <<: *egogestar_pretrain
  description: RGB-only on gestures, no labels
  objective: &rgb_only {<<: *contrast, losses: [visual]}

_egogestar_linear: &egogestar_linear
  <<: *egogestar
  recipe: claim_linear
  overrides: {}
  objective: &linear {name: classification, freeze_backbone: true, normalize_features: true}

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

egogestar_modist_full:
  <<: *egogestar
  description: Fine-tuned from MoDist
  init_from: egogestar_modist

egogestar_rgb_only_full:
  <<: *egogestar
  description: Fine-tuned from RGB-only
  init_from: egogestar_rgb_only

egogestar_random_full:
  <<: *egogestar
  description: The same network from random weights
  stage: train_baseline

# Actions, with the network and the recipe of jhmdb_baseline, which is their training from random weights.
_jhmdb: &jhmdb
  <<: *common
  dataset: jhmdb
  frame_format: short48_native
  model:
    name: modist_r18
    options: {width: 16, stem_kernel: 3, temporal_kernels: [1, 1, 3, 1], stem_init: differences}
  recipe: claim_jhmdb
  splits: [1, 2, 3]

_jhmdb_pretrain: &jhmdb_pretrain
  <<: *jhmdb
  stage: pretrain
  recipe: claim_modist
  # As of gestures, a clip is most of its video.
  overrides: {steps: 600, sampling: {num_frames: 8, stride: 4, crop: 40, resize: [48, 48]}}
  protocols: []

jhmdb_modist:
  <<: *jhmdb_pretrain
  description: MoDist on JHMDB, no labels
  motion: tvl1_small_gap3
  # In the search this bank and temperature suited MoDist and RGB-only better than the gestures' did.
  objective:
    <<: [&actions {bank_size: 512, temperature: 0.2}, *modist]

jhmdb_rgb_only:
  <<: *jhmdb_pretrain
  description: RGB-only on JHMDB, no labels
  objective: {<<: [*actions, *rgb_only]}

_jhmdb_linear: &jhmdb_linear
  <<: *jhmdb
  recipe: claim_linear
  overrides: {steps: 200, sampling: {num_frames: 8, crop: 40, resize: [48, 48]}}
  objective: *linear

jhmdb_modist_linear:
  <<: *jhmdb_linear
  description: Linear classifier on MoDist's features
  init_from: jhmdb_modist

jhmdb_rgb_only_linear:
  <<: *jhmdb_linear
  description: Linear classifier on RGB-only features
  init_from: jhmdb_rgb_only

jhmdb_random_linear:
  <<: *jhmdb_linear
  description: Linear classifier on random features

jhmdb_modist_full:
  <<: *jhmdb
  description: Fine-tuned from MoDist
  init_from: jhmdb_modist

jhmdb_rgb_only_full:
  <<: *jhmdb
  description: Fine-tuned from RGB-only
  init_from: jhmdb_rgb_only
