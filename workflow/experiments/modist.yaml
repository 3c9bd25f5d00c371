# yaml-language-server: $schema=../schemas/experiments.json
# Self-supervised pretraining with MoDist (Xiao et al. 2021), and its downstream evaluations (top-1 accuracy on split
# 1).

# The demo uses synthetic videos and TV-L1 flow edges, and runs in minutes on two cores. It omits the zero-initialized γ
# and the wide projection heads of the released code, which slow down early learning too much for such a short run.
_demo: &demo
  dataset: synthetic_long
  frame_format: short64_native
  model: {name: modist_r18, options: {width: 16, zero_init_final_norm: false}}

modist_demo:
  <<: *demo
  description: "MoDist: visual and motion pathway, no labels"
  stage: pretrain
  motion: flow_edges_small
  recipe: demo_modist
  protocols: []
  objective:
    name: modist
    bank_size: 240
    hidden_width: null
    momentum: 0.98
    motion_frames: 8
    motion_stride: 2
    temperature: &demo_temperature 0.2
    motion_network: {name: modist_motion_r50_stacked, options: {depth: 18, num_frames: 8, zero_init_final_norm: false}}

rgb_only_demo:
  <<: *demo
  description: "RGB-only: the visual pathway alone, no labels"
  stage: pretrain
  recipe: demo_modist
  protocols: []
  objective:
    name: modist
    losses: [visual]
    bank_size: 240
    hidden_width: null
    momentum: 0.98
    temperature: *demo_temperature

_demo_linear: &demo_linear
  <<: *demo
  stage: finetune
  recipe: demo_linear
  objective: {name: classification, freeze_backbone: true, normalize_features: true}
  protocols: [two_clips]
  retrieval: two_clips

modist_demo_linear:
  <<: *demo_linear
  description: Linear classifier on MoDist's features
  init_from: modist_demo

rgb_only_demo_linear:
  <<: *demo_linear
  description: Linear classifier on RGB-only features
  init_from: rgb_only_demo

random_demo_linear:
  <<: *demo_linear
  description: Linear classifier on random features

# Pre-training on Kinetics-400 (section 4.1).
_pretrain: &pretrain
  stage: pretrain
  dataset: kinetics400
  frame_format: short256_native
  motion: flow_edges
  model: {name: modist_r50}
  recipe: modist
  protocols: []
  objective: {name: modist}

modist_k400:
  <<: *pretrain
  description: MoDist on Kinetics-400, 600 epochs
  released: {weights: maclr/slow_r50}

modist_r18_k400:
  <<: *pretrain
  description: MoDist on Kinetics-400, 18 layers at 128²
  model: {name: modist_r18}
  overrides: {sampling: {crop: 128, short_side: [128, 128]}}

rgb_only_k400:
  <<: *pretrain
  description: RGB-only on Kinetics-400, 600 epochs
  motion: null
  objective: &rgb_only {name: modist, losses: [visual]}

# Table 3: 100 epochs of K400-mini (a, b, c), 100 to 400 of Kinetics-400 (a, d).
_mini: &mini
  <<: *pretrain
  dataset: kinetics400_mini
  recipe: modist_mini

modist_mini:
  <<: *mini
  description: MoDist on K400-mini

rgb_only_mini:
  <<: *mini
  description: RGB-only on K400-mini
  motion: null
  objective: *rgb_only

modist_frame_difference_mini:
  <<: *mini
  description: MoDist with frame differences
  motion: frame_difference

modist_flow_mini:
  <<: *mini
  description: MoDist with optical flow
  motion: raft_back5

modist_no_jitter_mini:
  <<: *mini
  description: MoDist without temporal jitter
  objective: {name: modist, jitter: false}

modist_no_threshold_mini:
  <<: *mini
  description: MoDist without motion threshold
  objective: {name: modist, threshold: 0.0}

modist_no_motion_loss_mini:
  <<: *mini
  description: MoDist without Lm
  objective: {name: modist, losses: [visual, cross]}

rgb_only_100_epochs_k400:
  <<: *pretrain
  description: RGB-only on Kinetics-400, 100 epochs
  motion: null
  objective: *rgb_only
  overrides: {steps: 23400}

modist_100_epochs_k400:
  <<: *pretrain
  description: MoDist on Kinetics-400, 100 epochs
  overrides: {steps: 23400}

modist_200_epochs_k400:
  <<: *pretrain
  description: MoDist on Kinetics-400, 200 epochs
  overrides: {steps: 46800}

modist_400_epochs_k400:
  <<: *pretrain
  description: MoDist on Kinetics-400, 400 epochs
  overrides: {steps: 93600}

# Table 3's linear protocol: 8×8 inputs.
_linear_8: &linear_8
  stage: finetune
  frame_format: short256_native
  model: {name: modist_r50}
  recipe: modist_linear
  overrides: {sampling: {num_frames: 8}}
  objective: {name: classification, freeze_backbone: true, normalize_features: true}
  protocols: [thirty_views]
  retrieval: ten_clips
_ucf101_8: &ucf101_8 {<<: *linear_8, dataset: ucf101}
_hmdb51_8: &hmdb51_8 {<<: *linear_8, dataset: hmdb51, overrides: {steps: 2790, sampling: {num_frames: 8}}}

rgb_only_mini_ucf101_linear_8:
  {<<: *ucf101_8, description: Linear classifier (8×8) on rgb_only_mini for UCF101, init_from: rgb_only_mini}
rgb_only_mini_hmdb51_linear_8:
  {<<: *hmdb51_8, description: Linear classifier (8×8) on rgb_only_mini for HMDB51, init_from: rgb_only_mini}
modist_mini_ucf101_linear_8: {<<: *ucf101_8, description: Linear classifier (8×8) on modist_mini for UCF101, init_from: modist_mini}
modist_mini_hmdb51_linear_8: {<<: *hmdb51_8, description: Linear classifier (8×8) on modist_mini for HMDB51, init_from: modist_mini}
modist_frame_difference_mini_ucf101_linear_8:
  {<<: *ucf101_8, description: Linear classifier (8×8) on modist_frame_difference_mini for UCF101, init_from: modist_frame_difference_mini}
modist_frame_difference_mini_hmdb51_linear_8:
  {<<: *hmdb51_8, description: Linear classifier (8×8) on modist_frame_difference_mini for HMDB51, init_from: modist_frame_difference_mini}
modist_flow_mini_ucf101_linear_8:
  {<<: *ucf101_8, description: Linear classifier (8×8) on modist_flow_mini for UCF101, init_from: modist_flow_mini}
modist_flow_mini_hmdb51_linear_8:
  {<<: *hmdb51_8, description: Linear classifier (8×8) on modist_flow_mini for HMDB51, init_from: modist_flow_mini}
modist_no_jitter_mini_ucf101_linear_8:
  {<<: *ucf101_8, description: Linear classifier (8×8) on modist_no_jitter_mini for UCF101, init_from: modist_no_jitter_mini}
modist_no_jitter_mini_hmdb51_linear_8:
  {<<: *hmdb51_8, description: Linear classifier (8×8) on modist_no_jitter_mini for HMDB51, init_from: modist_no_jitter_mini}
modist_no_threshold_mini_ucf101_linear_8:
  {<<: *ucf101_8, description: Linear classifier (8×8) on modist_no_threshold_mini for UCF101, init_from: modist_no_threshold_mini}
modist_no_threshold_mini_hmdb51_linear_8:
  {<<: *hmdb51_8, description: Linear classifier (8×8) on modist_no_threshold_mini for HMDB51, init_from: modist_no_threshold_mini}
modist_no_motion_loss_mini_ucf101_linear_8:
  {<<: *ucf101_8, description: Linear classifier (8×8) on modist_no_motion_loss_mini for UCF101, init_from: modist_no_motion_loss_mini}
modist_no_motion_loss_mini_hmdb51_linear_8:
  {<<: *hmdb51_8, description: Linear classifier (8×8) on modist_no_motion_loss_mini for HMDB51, init_from: modist_no_motion_loss_mini}
rgb_only_100_epochs_k400_ucf101_linear_8:
  {<<: *ucf101_8, description: Linear classifier (8×8) on rgb_only_100_epochs_k400 for UCF101, init_from: rgb_only_100_epochs_k400}
rgb_only_100_epochs_k400_hmdb51_linear_8:
  {<<: *hmdb51_8, description: Linear classifier (8×8) on rgb_only_100_epochs_k400 for HMDB51, init_from: rgb_only_100_epochs_k400}
modist_100_epochs_k400_ucf101_linear_8:
  {<<: *ucf101_8, description: Linear classifier (8×8) on modist_100_epochs_k400 for UCF101, init_from: modist_100_epochs_k400}
modist_100_epochs_k400_hmdb51_linear_8:
  {<<: *hmdb51_8, description: Linear classifier (8×8) on modist_100_epochs_k400 for HMDB51, init_from: modist_100_epochs_k400}
modist_200_epochs_k400_ucf101_linear_8:
  {<<: *ucf101_8, description: Linear classifier (8×8) on modist_200_epochs_k400 for UCF101, init_from: modist_200_epochs_k400}
modist_200_epochs_k400_hmdb51_linear_8:
  {<<: *hmdb51_8, description: Linear classifier (8×8) on modist_200_epochs_k400 for HMDB51, init_from: modist_200_epochs_k400}
modist_400_epochs_k400_ucf101_linear_8:
  {<<: *ucf101_8, description: Linear classifier (8×8) on modist_400_epochs_k400 for UCF101, init_from: modist_400_epochs_k400}
modist_400_epochs_k400_hmdb51_linear_8:
  {<<: *hmdb51_8, description: Linear classifier (8×8) on modist_400_epochs_k400 for HMDB51, init_from: modist_400_epochs_k400}
modist_k400_ucf101_linear_8: {<<: *ucf101_8, description: Linear classifier (8×8) on modist_k400 for UCF101, init_from: modist_k400}
modist_k400_hmdb51_linear_8: {<<: *hmdb51_8, description: Linear classifier (8×8) on modist_k400 for HMDB51, init_from: modist_k400}

# Table 2: 32×8 inputs, linear and full.
_linear: &linear
  stage: finetune
  frame_format: short256_native
  model: {name: modist_r50}
  recipe: modist_linear
  objective: {name: classification, freeze_backbone: true, normalize_features: true}
  protocols: [thirty_views]
  retrieval: ten_clips

_full: &full
  stage: finetune
  frame_format: short256_native
  model: {name: modist_r50}
  recipe: modist_full
  protocols: [thirty_views]

modist_ucf101_linear:
  <<: *linear
  description: Linear classifier on modist_k400 for UCF101
  dataset: ucf101
  init_from: modist_k400

# Figure 3 compares this model with modist_ucf101_linear.
rgb_only_ucf101_linear:
  <<: *linear
  description: Linear classifier on rgb_only_k400 for UCF101
  dataset: ucf101
  init_from: rgb_only_k400

modist_hmdb51_linear:
  <<: *linear
  description: Linear classifier on modist_k400 for HMDB51
  dataset: hmdb51
  overrides: {steps: 2790}
  init_from: modist_k400

modist_ucf101_full:
  <<: *full
  description: Fine-tuned from modist_k400 for UCF101
  dataset: ucf101
  init_from: modist_k400

modist_hmdb51_full:
  <<: *full
  description: Fine-tuned from modist_k400 for HMDB51
  dataset: hmdb51
  overrides: {steps: 11160, schedule: {warmup_steps: 1897}}
  init_from: modist_k400

modist_r18_ucf101_linear:
  <<: *linear
  description: Linear classifier on modist_r18_k400 for UCF101
  dataset: ucf101
  init_from: modist_r18_k400
  model: {name: modist_r18}
  overrides: {sampling: {crop: 128, short_side: [128, 128]}}
  protocols: [thirty_views_128]

modist_r18_hmdb51_linear:
  <<: *linear
  description: Linear classifier on modist_r18_k400 for HMDB51
  dataset: hmdb51
  init_from: modist_r18_k400
  model: {name: modist_r18}
  overrides: {steps: 2790, sampling: {crop: 128, short_side: [128, 128]}}
  protocols: [thirty_views_128]

modist_r18_ucf101_full:
  <<: *full
  description: Fine-tuned from modist_r18_k400 for UCF101
  dataset: ucf101
  init_from: modist_r18_k400
  model: {name: modist_r18}
  overrides: {sampling: {crop: 128, short_side: [128, 128]}}
  protocols: [thirty_views_128]

modist_r18_hmdb51_full:
  <<: *full
  description: Fine-tuned from modist_r18_k400 for HMDB51
  dataset: hmdb51
  init_from: modist_r18_k400
  model: {name: modist_r18}
  overrides: {steps: 11160, schedule: {warmup_steps: 1897}, sampling: {crop: 128, short_side: [128, 128]}}
  protocols: [thirty_views_128]

scratch_ucf101_full:
  <<: *full
  description: Trained on UCF101 alone
  dataset: ucf101

scratch_hmdb51_full:
  <<: *full
  description: Trained on HMDB51 alone
  dataset: hmdb51
  overrides: {steps: 11160, schedule: {warmup_steps: 1897}}

# Table 4: Something-Something V2. As in PySlowFast, which the paper follows (section 4.3), frames are sampled from
# segments of the whole video, and evaluation uses a single view.
_ssv2: &ssv2
  stage: finetune
  dataset: something_v2
  frame_format: short256_native
  model: {name: modist_r50}
  recipe: modist_ssv2
  protocols: [one_view_256]

_ssv2_linear: &ssv2_linear
  <<: *ssv2
  recipe: modist_ssv2_linear
  objective: {name: classification, freeze_backbone: true, normalize_features: true}

modist_ssv2_full:
  <<: *ssv2
  description: Fine-tuned on Something-Something V2, from modist_k400
  init_from: modist_k400

modist_ssv2_linear:
  <<: *ssv2_linear
  description: Linear classifier on Something-Something V2, from modist_k400
  init_from: modist_k400

rgb_only_ssv2_full:
  <<: *ssv2
  description: Fine-tuned on Something-Something V2, from rgb_only_k400
  init_from: rgb_only_k400

rgb_only_ssv2_linear:
  <<: *ssv2_linear
  description: Linear classifier on Something-Something V2, from rgb_only_k400
  init_from: rgb_only_k400

scratch_ssv2_full:
  <<: *ssv2
  description: Fine-tuned on Something-Something V2, from random weights

# The supervised baseline of Tables 3 to 6 is the R50 of Table 1, trained on Kinetics-400. The paper gives no recipe, so
# we use the one for PySlowFast's Slow-R50. The experiment slow_r50_k400 trains PySlowFast's own network.
supervised_k400:
  description: MoDist's R50, trained on Kinetics-400 with labels
  stage: train_baseline
  dataset: kinetics400
  frame_format: short256_native
  model: {name: modist_r50}
  recipe: slow_r50
  protocols: [thirty_views]

slow_r50_k400:
  description: "PySlowFast's Slow-R50 8x8, trained on Kinetics-400 with labels"
  stage: train_baseline
  dataset: kinetics400
  frame_format: short256_native
  model: {name: slow_r50}
  recipe: slow_r50
  protocols: [thirty_views]
  released: {weights: pyslowfast/slow_r50}

supervised_ssv2_full:
  <<: *ssv2
  description: Fine-tuned on Something-Something V2, from supervised_k400
  init_from: supervised_k400

supervised_ssv2_linear:
  <<: *ssv2_linear
  description: Linear classifier on Something-Something V2, from supervised_k400
  init_from: supervised_k400

# Table 6: full fine-tuning on a fraction of UCF101. The number of steps is scaled by that fraction, with a minimum of
# 3,000.
_ucf101: &ucf101 {<<: *full, dataset: ucf101}
_1: &percent_1 {<<: *ucf101, train_fraction: 0.01, overrides: {steps: 3000, schedule: {warmup_steps: 510}}}
_5: &percent_5 {<<: *ucf101, train_fraction: 0.05, overrides: {steps: 3000, schedule: {warmup_steps: 510}}}
_20: &percent_20 {<<: *ucf101, train_fraction: 0.2, overrides: {steps: 5960, schedule: {warmup_steps: 1013}}}
_40: &percent_40 {<<: *ucf101, train_fraction: 0.4, overrides: {steps: 11920, schedule: {warmup_steps: 2026}}}
_60: &percent_60 {<<: *ucf101, train_fraction: 0.6, overrides: {steps: 17880, schedule: {warmup_steps: 3040}}}
_80: &percent_80 {<<: *ucf101, train_fraction: 0.8, overrides: {steps: 23840, schedule: {warmup_steps: 4053}}}

modist_ucf101_1_percent: {<<: *percent_1, description: "Fine-tuned on 1 % of UCF101, from modist_k400", init_from: modist_k400}
rgb_only_ucf101_1_percent: {<<: *percent_1, description: "Fine-tuned on 1 % of UCF101, from rgb_only_k400", init_from: rgb_only_k400}
modist_ucf101_5_percent: {<<: *percent_5, description: "Fine-tuned on 5 % of UCF101, from modist_k400", init_from: modist_k400}
rgb_only_ucf101_5_percent: {<<: *percent_5, description: "Fine-tuned on 5 % of UCF101, from rgb_only_k400", init_from: rgb_only_k400}
modist_ucf101_20_percent: {<<: *percent_20, description: "Fine-tuned on 20 % of UCF101, from modist_k400", init_from: modist_k400}
rgb_only_ucf101_20_percent:
  {<<: *percent_20, description: "Fine-tuned on 20 % of UCF101, from rgb_only_k400", init_from: rgb_only_k400}
modist_ucf101_40_percent: {<<: *percent_40, description: "Fine-tuned on 40 % of UCF101, from modist_k400", init_from: modist_k400}
rgb_only_ucf101_40_percent:
  {<<: *percent_40, description: "Fine-tuned on 40 % of UCF101, from rgb_only_k400", init_from: rgb_only_k400}
modist_ucf101_60_percent: {<<: *percent_60, description: "Fine-tuned on 60 % of UCF101, from modist_k400", init_from: modist_k400}
rgb_only_ucf101_60_percent:
  {<<: *percent_60, description: "Fine-tuned on 60 % of UCF101, from rgb_only_k400", init_from: rgb_only_k400}
modist_ucf101_80_percent: {<<: *percent_80, description: "Fine-tuned on 80 % of UCF101, from modist_k400", init_from: modist_k400}
rgb_only_ucf101_80_percent:
  {<<: *percent_80, description: "Fine-tuned on 80 % of UCF101, from rgb_only_k400", init_from: rgb_only_k400}
rgb_only_ucf101_100_percent: {<<: *ucf101, description: "Fine-tuned on 100 % of UCF101, from rgb_only_k400", init_from: rgb_only_k400}
supervised_ucf101_1_percent:
  {<<: *percent_1, description: "Fine-tuned on 1 % of UCF101, from supervised_k400", init_from: supervised_k400}
supervised_ucf101_5_percent:
  {<<: *percent_5, description: "Fine-tuned on 5 % of UCF101, from supervised_k400", init_from: supervised_k400}
supervised_ucf101_20_percent:
  {<<: *percent_20, description: "Fine-tuned on 20 % of UCF101, from supervised_k400", init_from: supervised_k400}
supervised_ucf101_40_percent:
  {<<: *percent_40, description: "Fine-tuned on 40 % of UCF101, from supervised_k400", init_from: supervised_k400}
supervised_ucf101_60_percent:
  {<<: *percent_60, description: "Fine-tuned on 60 % of UCF101, from supervised_k400", init_from: supervised_k400}
supervised_ucf101_80_percent:
  {<<: *percent_80, description: "Fine-tuned on 80 % of UCF101, from supervised_k400", init_from: supervised_k400}
supervised_ucf101_100_percent:
  {<<: *ucf101, description: "Fine-tuned on 100 % of UCF101, from supervised_k400", init_from: supervised_k400}
