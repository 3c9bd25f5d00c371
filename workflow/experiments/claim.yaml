# yaml-language-server: $schema=../schemas/experiments.json
# The target `claim_jhmdb` tests whether a flow teacher helps more than longer training or an RGB teacher does.
# Learning rates, color augmentation and the distilled layer were chosen on the training videos of split 1 (docs/earlier-experiments.md).
_common: &common
  dataset: jhmdb
  frame_format: short64_native
  model: {name: motion_net_small}
  recipe: claim_jhmdb
  objective: {name: classification, label_smoothing: 0.1}
  splits: [1, 2, 3]
  seeds: [0, 1, 2]
  protocols: [two_clips]

jhmdb_teacher:
  <<: *common
  description: Flow teacher
  stage: train_teacher
  modality: flow
  motion: dis_pairs

jhmdb_baseline:
  <<: *common
  description: Baseline, equal steps
  stage: train_baseline
  overrides: {sampling: {color_mixing: true}}

# These steps take about as much CPU time as the flow of the training videos, the teacher and a D3D student together.
jhmdb_baseline_long:
  extends: jhmdb_baseline
  description: Baseline, equal compute
  overrides: {steps: 2600}

jhmdb_d3d_logits:
  <<: *common
  description: D3D on logits
  stage: distill
  teacher: jhmdb_teacher
  objective: {name: distillation, label_smoothing: 0.1}
  overrides: {schedule: {lr: 0.006}, sampling: {color_mixing: true}}

jhmdb_d3d_features:
  extends: jhmdb_d3d_logits
  description: D3D on features
  objective: {endpoint: block3, distill_weight: 10.0}

jhmdb_stem:
  <<: *common
  description: Phase 1 of two-phase distillation
  stage: distill
  teacher: jhmdb_teacher
  objective: {name: stem_distillation, endpoints: [stem, block1]}
  overrides: {steps: 600, schedule: {lr: 0.01}, optimizer: {weight_decay: 0.01}, sampling: {color_mixing: true}}
  protocols: []

jhmdb_two_phase:
  <<: *common
  description: Two-phase
  stage: finetune
  init_from: jhmdb_stem
  overrides: {steps: 400, schedule: {lr: 0.002}, sampling: {color_mixing: true}}

# The control repeats the method that did best in tuning, with the long baseline as its teacher.
jhmdb_control_stem:
  extends: jhmdb_stem
  description: Phase 1 with an RGB teacher
  teacher: jhmdb_baseline_long

jhmdb_control:
  extends: jhmdb_two_phase
  description: "Control: two-phase, RGB teacher"
  init_from: jhmdb_control_stem

# With a quarter of the labels, the students and the control also see the other training videos, but not their labels.
# Every model takes half the steps, except for the long baseline, because the flow that it has to match costs the same as before.
jhmdb_quarter_teacher: {extends: jhmdb_teacher, train_fraction: 0.25, overrides: {steps: 500}}
jhmdb_quarter_baseline: {extends: jhmdb_baseline, train_fraction: 0.25, overrides: {steps: 500}}
jhmdb_quarter_baseline_long: {extends: jhmdb_baseline_long, train_fraction: 0.25, overrides: {steps: 1800}}
jhmdb_quarter_d3d_features:
  extends: jhmdb_d3d_features
  train_fraction: 0.25
  teacher: jhmdb_quarter_teacher
  objective: {unlabeled: true}
  overrides: {steps: 500}
jhmdb_quarter_stem: {extends: jhmdb_stem, teacher: jhmdb_quarter_teacher, overrides: {steps: 300}}
jhmdb_quarter_two_phase: {extends: jhmdb_two_phase, train_fraction: 0.25, init_from: jhmdb_quarter_stem, overrides: {steps: 200}}
jhmdb_quarter_control_stem: {extends: jhmdb_control_stem, teacher: jhmdb_quarter_baseline_long, overrides: {steps: 300}}
jhmdb_quarter_control: {extends: jhmdb_control, train_fraction: 0.25, init_from: jhmdb_quarter_control_stem, overrides: {steps: 200}}
